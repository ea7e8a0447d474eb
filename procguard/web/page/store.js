// The dashboard's data. The guard's events and status are streamed, and the lighthouse's snapshot is polled every
// second. Call `changed()` after modifying the store. It schedules at most one render per frame.

import { byUrgency, entriesOf, isWorld } from "./accounts.js";
import { setServerTime, startClock, stopClock, now } from "./clock.js";
import { EventStream, reasonOf } from "./event_stream.js";
import { LongWaits } from "./jobs.js";
import { Rows } from "./rows.js";
import { incidentsOf } from "./timeline.js";

const EVENTS_KEPT_MAX = 1000;
export const BEATS_SHOWN_S = 60;
const LIGHTHOUSE_EVERY_MS = 1000;
const LIGHTHOUSE_EVERY_MS_HIDDEN = 10_000;
const LOST_AFTER_MS = 400; // shorter interruptions are not reported

export const store = {
  connection: { state: "connecting", since: now(), reason: "" }, // connecting, live, lost, refused
  hasGuard: null, // null: not known yet
  guard: null,
  recovery: null,
  workers: new Map(),
  events: [], // oldest first
  failures: [], // newest first
  lighthouse: null, // the response of /api/lighthouse
  jobs: [],
  worlds: [], // the accounts of the jobs that are not in `jobs`
  accounted: [], // timeline entries from all accounts
  jobsAt: 0,
  incidents: [],
  rows: new Map(),
  beats: new Map(), // row key -> [poll time, heartbeat age in seconds] pairs for the last minute
};

const rows = new Rows();
const longWaits = new LongWaits();
const lastPids = new Map(); // worker id -> pid
let draw = () => {};
let isDue = false;

export function onChange(callback) {
  draw = callback;
}

export function changed() {
  if (isDue) return;
  isDue = true;
  const drawNow = () => {
    isDue = false;
    draw();
  };
  if (document.hidden) setTimeout(drawNow, 250); // a hidden tab gets no animation frames, but its title must update
  else requestAnimationFrame(drawNow);
}

function updateRows() {
  store.rows = rows.update(store.workers, store.jobs, store.jobsAt, store.guard?.host ?? "", lastPids);
  changed();
}

// --- the guard

const stream = new EventStream("api/events?status=1&count=1000", {
  open(response) {
    setServerTime(response.headers.get("Date"));
    store.hasGuard = true;
    live();
    refreshFailures();
  },
  event(kind, message) {
    if (kind === "happened") happened(message);
    else if (kind === "status") status(message);
  },
  lost,
  none() {
    store.hasGuard = false; // a standalone lighthouse has no event stream, so only poll it
    refreshLighthouse();
  },
});

function happened(event) {
  const last = store.events.at(-1);
  if (last && event.seq <= last.seq) store.events = []; // a restarted guard numbers its events from the beginning
  store.events = [...store.events.slice(1 - EVENTS_KEPT_MAX), event];
  if (event.kind === "started") lastPids.set(event.worker_id, Number(event.text.match(/pid (\d+)/)?.[1]));
  if (event.kind === "ended" || event.kind === "recovery") {
    soon("failures", refreshFailures, 150);
    soon("lighthouse", refreshLighthouse, 50);
  }
  changed();
}

function status(message) {
  store.guard = message.guard;
  store.recovery = message.recovery;
  if (!message.removed) store.workers = new Map();
  for (const id of message.removed ?? []) store.workers.delete(id);
  for (const worker of message.workers) store.workers.set(worker.worker_id, worker);
  updateRows();
}

async function refreshFailures() {
  const answer = await get("api/failures");
  if (!answer) return;
  store.failures = Array.isArray(answer) ? answer : answer.failures;
  changed();
}

// --- the lighthouse

let lighthouseTimer = null;

async function refreshLighthouse() {
  clearTimeout(lighthouseTimer);
  lighthouseTimer = setTimeout(
    refreshLighthouse, document.hidden ? LIGHTHOUSE_EVERY_MS_HIDDEN : LIGHTHOUSE_EVERY_MS,
  );
  const answer = await get("api/lighthouse", !store.hasGuard);
  if (!answer) return;
  store.lighthouse = answer;
  const own = answer.job ? [answer.job] : [];
  const jobs = answer.snapshot?.jobs ?? [];
  store.worlds = byUrgency([...own, ...jobs.filter(isWorld)].map((job) => job.account));
  if (answer.job || answer.snapshot) store.accounted = entriesOf([...own, ...jobs].flatMap((job) => job.account ?? []), store.accounted);
  if (answer.snapshot) {
    store.jobsAt = now();
    store.jobs = longWaits.of(jobs.filter((job) => !isWorld(job)), store.jobsAt);
    store.incidents = incidentsOf(store.jobs.filter((job) => !job.account), store.jobsAt, answer.snapshot.epoch, store.incidents);
  } else store.jobs = [];
  updateRows();
  noteBeats();
}

/** Record each row's heartbeat age for its sparkline. */
function noteBeats() {
  for (const [key, row] of store.rows) {
    if (!row.beats) continue;
    const beats = store.beats.get(key) ?? [];
    while (beats.length && beats[0][0] < store.jobsAt - BEATS_SHOWN_S) beats.shift();
    beats.push([store.jobsAt, row.rank.beatAge_s]);
    store.beats.set(key, beats);
  }
  for (const key of store.beats.keys()) if (!store.rows.get(key)?.beats) store.beats.delete(key);
  for (const callback of beatListeners) callback();
}

export const beatListeners = new Set();

// --- the connection

let lossTimer = null;

function live() {
  clearTimeout(lossTimer);
  lossTimer = null;
  if (store.connection.state === "live") return;
  store.connection = { state: "live", since: now(), reason: "" };
  startClock();
  changed();
}

function lost(reason, status) {
  const state = status === 401 || status === 403 ? "refused" : "lost";
  const { connection } = store;
  if (connection.state === state) {
    connection.reason = reason;
    return changed();
  }
  const since = now();
  lossTimer ??= setTimeout(() => {
    lossTimer = null;
    store.connection = { state, since, reason };
    stopClock();
    changed();
  }, connection.state === "live" ? LOST_AFTER_MS : 0);
}

/** Fetch JSON, or return null on failure. With `tracksConnection`, the result also sets the connection status. */
async function get(url, tracksConnection = false) {
  try {
    const response = await fetch(url, { headers: { Accept: "application/json" }, cache: "no-store" });
    if (response.ok) {
      if (tracksConnection && store.hasGuard === false) {
        setServerTime(response.headers.get("Date"));
        live();
      }
      return await response.json();
    }
    if (tracksConnection && store.hasGuard === false) lost(await reasonOf(response), response.status);
  } catch {
    if (tracksConnection && store.hasGuard === false) lost("the server cannot be reached", 0);
  }
  return null;
}

const timers = new Map();

function soon(name, call, delay_ms) {
  if (timers.has(name)) return;
  timers.set(name, setTimeout(() => {
    timers.delete(name);
    call();
  }, delay_ms));
}

export function startFollowing() {
  stream.run();
  refreshLighthouse();
  const retryNow = () => {
    if (document.hidden) return;
    if (store.connection.state !== "live") stream.retryNow();
    refreshLighthouse();
  };
  document.addEventListener("visibilitychange", retryNow);
  addEventListener("online", retryNow);
}
