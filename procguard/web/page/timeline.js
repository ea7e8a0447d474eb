// Pure functions that build the timeline: worker failures matched with their lighthouse incidents, and other events.

import { clean, listed, replicaName } from "./format.js";

const MATCH_S_MAX = 15; // the largest gap between the guard's and the lighthouse's time for one failure
const RELATED_S_MAX = 2; // the largest gap between a failure report and its related events
const GROUP_S_MAX = 3;
const ENTRIES_COUNT_MAX = 300;
const REDUNDANT_HEALTH = /^(healthy|starting|stopped|dead|zombie|unknown)\b/; // redundant with other events

/**
 * Entries, newest first: `{kind: "failure", key, at, name, text, failure, incident, back_s, after}` or
 * `{kind: "event", key, at, names, text}`. `back_s` is the time until the worker restarted, and `after`
 * says why it did not. `accounted` are the entries from accounts.js.
 */
export function timelineOf(events, failures, incidents, rows, accounted = []) {
  const replicas = new Map([...rows.values()].filter((row) => row.id && row.rank).map((row) => [row.id, row.rank]));
  const names = new Map([...replicas].map(([id, rank]) => [`${rank.job}/${rank.member.replica_id}`, clean(id)]));
  const unmatched = new Set(incidents);
  const entries = failures.map((failure) => {
    const rank = replicas.get(failure.worker_id);
    const incident = [...unmatched].find((one) => {
      const apart_s = Math.abs(one.at - failure.at);
      if (rank) return one.job === rank.job && one.replica_id === rank.member.replica_id && apart_s < MATCH_S_MAX;
      return !names.has(`${one.job}/${one.replica_id}`) && apart_s < RELATED_S_MAX; // the worker is no longer matched to a replica
    });
    unmatched.delete(incident);
    return {
      kind: "failure", key: `f/${failure.id}`, at: failure.at, name: clean(failure.worker_id),
      text: clean(failure.text), failure, incident: incident ?? null, back_s: null, after: "",
    };
  });
  const rest = withoutFailureEvents(events, entries);
  for (const incident of unmatched) {
    entries.push({
      kind: incident.departure ? "departure" : "failure", key: incident.key, at: incident.at,
      name: names.get(`${incident.job}/${incident.replica_id}`) ?? replicaName(incident.replica_id), text: clean(incident.cause.words).replace(/^left, /, ""), failure: null, incident, back_s: null, after: "",
    });
  }
  entries.push(...accounted, ...grouped(rest));
  return entries.sort((a, b) => b.at - a.at).slice(0, ENTRIES_COUNT_MAX);
}

const OUTCOME = /^recovery of (.*?): (.*)$/;

/** Return the events that are unrelated to these failures. Related events update their failure's entry instead. */
function withoutFailureEvents(events, failures) {
  const recoveries = []; // [from, to]
  const since = events[0]?.at - RELATED_S_MAX; // failure reports survive a guard restart, but events do not
  const failureOf = (id, at) =>
    failures.find(({ failure }) => failure.worker_id === id && since <= failure.at && failure.at <= at);
  const rest = events.filter(({ kind, text, at, worker_id }) => {
    if (kind === "ended" || kind === "health") {
      const near = failureOf(worker_id, at + RELATED_S_MAX);
      return !near || near.at < at - RELATED_S_MAX;
    }
    const entry = failureOf(worker_id, at);
    if (kind === "started" && entry && entry.back_s === null && !entry.after) {
      entry.back_s = at - entry.at;
      return false;
    }
    if (kind === "left_out" && entry && entry.back_s === null) {
      entry.after = clean(text);
      return false;
    }
    if (kind !== "recovery") return true;
    const [, names, outcome] = text.match(OUTCOME) ?? [];
    const ended = names?.split(", ").map((name) => failureOf(name, at)).filter(Boolean) ?? [];
    if (ended.length) recoveries.push([Math.min(...ended.map((one) => one.at)), at]);
    if (ended.length && outcome.startsWith("gave_up")) ended[0].after = "the guard gave up";
    return outcome ? !ended.length : !text.endsWith("is asked for");
  });
  const isPartOfOne = ({ kind, at, text }) =>
    (kind === "started" || text === "stopped for a recovery") && recoveries.some(([from, to]) => from <= at && at <= to);
  return rest.filter((event) => !isPartOfOne(event));
}

/** Merge a worker's identical failures that had no job impact into the latest, with the others in `earlier`. */
export function folded(entries) {
  const last = new Map(); // name -> entry
  const shown = [];
  for (const entry of entries) {
    if (entry.kind === "event") {
      shown.push(entry);
      continue;
    }
    const later = last.get(entry.name);
    if (later && later.text === entry.text && !later.incident && !entry.incident && !entry.accounted) later.earlier.push(entry);
    else {
      const next = { ...entry, earlier: [] };
      last.set(entry.name, next);
      shown.push(next);
    }
  }
  return shown;
}

/** Return an event's text without the worker's name. */
function wordsOf({ kind, text, worker_id }) {
  if (kind === "started") return clean(text.replace(/, pid \d+$/, ""));
  const [, signal, verb] = (kind === "operator" && worker_id && text.match(/^an operator says: (?:send (\w+) to|(\w+)) /)) || [];
  if (signal) return `received ${signal} from an operator`;
  return verb ? `${verb} requested by an operator` : clean(text);
}

/** Merge identical events of several workers that are close in time. */
function grouped(events) {
  const groups = [];
  const open = new Map();
  for (const event of events) {
    if ((event.kind === "health" && REDUNDANT_HEALTH.test(event.text)) || event.text === "stopped by operator") continue;
    const text = wordsOf(event);
    const group = open.get(text);
    if (group && event.worker_id && group.names.length && event.at - group.last < GROUP_S_MAX) {
      if (!group.names.includes(event.worker_id)) group.names.push(event.worker_id);
      group.last = event.at;
      continue;
    }
    const next = {
      kind: "event", key: `e/${event.seq}`, at: event.at, last: event.at,
      names: event.worker_id ? [event.worker_id] : [], text,
    };
    open.set(text, next);
    groups.push(next);
  }
  return groups.map((group) => ({ ...group, who: listed(group.names.map(clean)) }));
}

/**
 * Return the incidents of all jobs, with a timestamp `at` in Unix seconds that is stable across polls. Returns
 * `before` itself if nothing has changed.
 */
export function incidentsOf(jobs, at, epoch, before) {
  const known = new Map(before.map((incident) => [incident.key, incident.at]));
  const incidents = jobs.flatMap((job) =>
    (job.incidents ?? []).map(({ age_s, ...incident }) => {
      const key = `i/${epoch}/${job.job_id}/${incident.number}`;
      return { ...incident, key, job: job.job_id, at: known.get(key) ?? at - age_s };
    }),
  );
  return JSON.stringify(incidents) === JSON.stringify(before) ? before : incidents;
}

/**
 * Return a worker's uptime history as `[from, to, tone]` segments in Unix seconds, oldest first. Periods with an
 * unknown state are omitted.
 */
export function historyOf(row, events, from, to) {
  const segments = [];
  let tone = null;
  let since = from;
  const change = (at, next) => {
    if (next === tone) return;
    if (tone && at > from) segments.push([Math.max(since, from), at, tone]);
    tone = next;
    since = at;
  };
  for (const event of events) {
    if (event.kind === "started") change(event.at, "good");
    else if (event.kind === "ended") {
      if (tone === null) change(from, "good");
      change(event.at, /stopped|exit code 0/.test(event.text) ? "idle" : "bad");
    } else if (event.kind === "health" && tone === "good" && /^un(healthy|responsive)/.test(event.text)) {
      change(event.at, "busy");
    } else if (event.kind === "health" && tone === "busy" && event.text.startsWith("healthy")) {
      change(event.at, "good");
    }
  }
  if (row.since) change(Math.max(row.since, from), row.up ? (tone ?? "good") : row.tone);
  if (tone) segments.push([Math.max(since, from), to, tone]);
  if (row.up && row.tone !== tone) segments.push([to, to, row.tone]); // the start of this state is unknown
  return segments;
}
