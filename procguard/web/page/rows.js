// Builds the table's rows: one per guard worker or lighthouse rank, merged if both are the same process.
// It has no side effects, apart from caching the previous rows.

import { amount, clean, replicaName } from "./format.js";
import { conditionOf } from "./jobs.js";

const STATE_WORDS = { exhausted: "gave up" };
const TONES = {
  running: "good", alive: "good",
  starting: "busy", stopping: "busy", waiting: "busy", suspect: "busy",
  stopped: "idle", finished: "idle", left: "idle",
};
const NORMAL_HEALTH = new Set(["healthy", "starting", "stopped", "unknown", ""]);
const FAILURES = new Set(["error", "signal", "oom", "watchdog", "unkillable", "unknown"]); // exit kinds that count as failures
const UP = new Set(["running", "starting", "stopping", "unreachable", "unkillable"]);
export const NOT_SHOWN = ["worker", "rank", "bytes"]; // row fields that the table does not display
const SINCE_S_JITTER = 1.5; // a timestamp derived from an age varies between polls by up to this much

export const isUp = (worker) => UP.has(worker.state);

/** Builds rows. An unchanged row keeps its object identity, so that it is not re-rendered. */
export class Rows {
  constructor() {
    this.before = new Map();
    this.ranks = new Map(); // worker ID -> [key, pid] of the rank that the worker was last matched to
  }

  /**
   * Return the sorted rows as a Map by key. `workers` and `jobs` come from the server, and `at` is when `jobs`
   * was received. `host` is the guard's host. `pids` has each worker's last PID, even if it has exited.
   */
  update(workers, jobs, at, host, pids) {
    const ranks = ranksOf(jobs, at);
    const links = this.link(workers, ranks, host, pids);
    const rows = [];
    for (const worker of workers.values()) {
      const rank = ranks.get(links.get(worker.worker_id));
      rows.push(merged(worker, rank, host));
    }
    const taken = new Set(links.values());
    for (const [key, rank] of ranks) if (!taken.has(key)) rows.push(merged(null, rank, host));
    const jobOf = (row) => (row.id === null ? row.rank.job : ""); // workers first, then each job's other replicas
    rows.sort((a, b) => byName(jobOf(a), jobOf(b)) || byName(a.name, b.name));
    this.before = new Map(rows.map((row) => [row.key, this.same(row)]));
    return this.before;
  }

  /** Match workers to ranks by PID and host. A restarting worker keeps its previous rank. */
  link(workers, ranks, host, pids) {
    const byPid = new Map();
    for (const [key, rank] of ranks) {
      if (rank.pid) byPid.set(rank.pid, [...(byPid.get(rank.pid) ?? []), [key, rank]]);
    }
    const links = new Map();
    const taken = new Set();
    for (const worker of workers.values()) {
      const here = byPid.get(worker.pid ?? pids.get(worker.worker_id)) ?? [];
      const place = worker.host || host;
      const found = here.find(([, rank]) => sameHost(rank.host, place)) ?? (place ? undefined : here[0]);
      if (found && !taken.has(found[0])) {
        links.set(worker.worker_id, found[0]);
        taken.add(found[0]);
      }
    }
    for (const worker of workers.values()) {
      const [key, pid] = this.ranks.get(worker.worker_id) ?? [];
      const rank = ranks.get(key);
      if (links.has(worker.worker_id) || !rank || taken.has(key)) continue;
      if (rank.state === "alive" && rank.pid !== pid) continue; // another process now has this rank
      links.set(worker.worker_id, key);
      taken.add(key);
    }
    this.ranks = new Map([...links].map(([id, key]) => [id, [key, ranks.get(key).pid]]));
    return links;
  }

  same(row) {
    const old = this.before.get(row.key);
    if (!old) return row;
    if (old.since && row.since && Math.abs(old.since - row.since) < SINCE_S_JITTER) row.since = old.since;
    if (differ(row, old, NOT_SHOWN)) return row;
    for (const name of NOT_SHOWN) old[name] = row[name];
    return old;
  }
}

/** Whether two rows differ in any field that is not in `ignored`. */
export function differ(row, other, ignored) {
  for (const name in row) if (row[name] !== other[name] && !ignored.includes(name)) return true;
  return false;
}

const sameHost = (one, other) => Boolean(one) && one.split(".")[0] === (other ?? "").split(".")[0];

const byName = new Intl.Collator("en", { numeric: true }).compare;

/** Return all ranks by key, with a placeholder for each replica that has no rank. */
function ranksOf(jobs, at) {
  const ranks = new Map();
  for (const job of jobs) {
    for (const member of job.members) {
      const many = member.group_world_size > 1;
      const name = replicaName(member.replica_id);
      const whole = { job: job.job_id, member, since: at - member.in_state_s, jobs: jobs.length, condition: conditionOf(member, job.health) };
      for (const rank of member.ranks) {
        const key = `${job.job_id}/${member.replica_id}/${rank.group_rank}`;
        ranks.set(key, {
          ...whole, key, rank, pid: rank.process.pid, host: rank.process.host, beatAge_s: rank.beat_age_s,
          name: many ? `${name} rank ${rank.group_rank}` : name,
          state: rank.suspect && member.state === "alive" ? "suspect" : member.state,
        });
      }
      if (!member.ranks.length) {
        const key = `${job.job_id}/${member.replica_id}/0`;
        ranks.set(key, { ...whole, key, name, state: member.state, pid: null, host: "" });
      }
    }
  }
  return ranks;
}

function merged(worker, rank, host) {
  const isAlive = rank && (rank.state === "alive" || rank.state === "suspect");
  const row = {
    key: worker ? `w/${worker.worker_id}` : `m/${rank.key}`,
    id: worker?.worker_id ?? null,
    name: worker ? clean(worker.worker_id) : rank.name,
    replica: rank ? [worker && rank.name !== worker.worker_id && rank.name, rank.jobs > 1 && clean(rank.job)].filter(Boolean).join(" · ") : "",
    host: clean(rank?.host || worker?.host || host),
    step: rank ? (rank.rank?.step ?? rank.member.step) : null,
    beats: isAlive && rank.beatAge_s !== undefined,
    phase: isAlive && rank.rank ? phaseOf(rank) : "",
    worker,
    rank,
  };
  const whole = { ...row, ...(worker ? ofWorker(worker, rank) : ofMember(rank)) };
  return whole.tone === "good" && rank?.condition ? { ...whole, ...rank.condition, since: null } : whole;
}

function phaseOf(rank) {
  const { phase } = rank.rank;
  return phase === "heal" ? "healing" : phase === "starting" ? "joining" : phase === "paused" ? "paused" : "";
}

function ofWorker(worker, rank) {
  const badHealth = worker.state === "running" && !NORMAL_HEALTH.has(worker.health) ? worker.health : "";
  const silent = worker.state === "running" && rank?.state === "suspect" ? "suspect" : "";
  const hasFailed = FAILURES.has(worker.last_exit?.kind);
  const down = worker.state === "waiting" && hasFailed ? "failed" : ""; // failed, and waiting for its restart delay
  const state = badHealth || silent || down || STATE_WORDS[worker.state] || worker.state;
  return {
    state,
    tone: badHealth ? "bad" : (TONES[silent || down || worker.state] ?? "bad"),
    since: (isUp(worker) ? worker.started_at : worker.last_exit?.at) ?? null,
    failedAt: isUp(worker) && hasFailed ? (worker.last_exit.at ?? null) : null,
    failureText: isUp(worker) && hasFailed ? clean(worker.last_exit.text) : "",
    next: worker.state === "waiting" ? worker.next_start_at : null,
    why: whyOf(worker),
    pid: isUp(worker) ? worker.pid : null,
    restarts: worker.restarts,
    cpu: isUp(worker) && worker.cpu_percent !== null ? Math.round(worker.cpu_percent) : null,
    bytes: isUp(worker) ? worker.rss_bytes : null,
    memory: isUp(worker) ? amount(worker.rss_bytes) : "",
    up: isUp(worker),
  };
}

function ofMember(rank) {
  const up = rank.state === "alive" || rank.state === "suspect";
  return {
    state: rank.state,
    tone: TONES[rank.state] ?? "bad",
    since: rank.since,
    failedAt: null,
    failureText: "",
    next: null,
    why: up ? "" : clean(rank.member.cause?.words),
    pid: up ? rank.pid : null,
    restarts: null,
    cpu: null,
    bytes: null,
    memory: "",
    up,
  };
}

/** Describe the worker's health problems and its last exit. */
function whyOf(worker) {
  if (worker.state === "finished") return "";
  const reasons = (worker.reasons ?? []).map(clean);
  if (!isUp(worker) && worker.last_exit?.text) reasons.unshift(clean(worker.last_exit.text));
  return [...new Set(reasons)].filter((text) => text !== worker.state).join("; ");
}

/** The default sort key: rows that need an operator, then rows that will restart automatically, then the rest. */
export function troubleOf(row) {
  return row.tone !== "bad" ? 2 : row.next ? 1 : 0;
}

const WORST = { bad: 0, busy: 1, good: 2, idle: 3 };

/** How rows are sorted, by column; a row without a value comes last. */
export const SORTS = {
  trouble: { of: troubleOf },
  name: { of: (row) => row.name, compare: byName },
  state: { of: (row) => WORST[row.tone] },
  host: { of: (row) => row.host, compare: byName },
  pid: { of: (row) => row.pid },
  step: { of: (row) => row.step },
  restarts: { of: (row) => row.restarts, first: -1 },
  cpu: { of: (row) => row.cpu, first: -1 },
  memory: { of: (row) => row.bytes, first: -1 },
};

/** Return a sorted copy. Equal rows stay in name order. */
export function sorted(rows, column, direction) {
  const { of, compare = (a, b) => a - b } = SORTS[column];
  return [...rows].sort((a, b) => {
    const [x, y] = [of(a), of(b)];
    if (x === null || y === null) return (x === null) - (y === null);
    return direction * compare(x, y);
  });
}

/** Return the rows that contain every word of `text` and, if `tone` is given, have that tone. */
export function filtered(rows, text, tone) {
  const words = text.toLowerCase().split(/\s+/).filter(Boolean);
  return rows.filter((row) => {
    if (tone && row.tone !== tone) return false;
    if (!words.length) return true;
    const all = `${row.name} ${row.replica} ${row.state} ${row.host} ${row.pid ?? ""} ${row.why}`.toLowerCase();
    return words.every((word) => all.includes(word));
  });
}
