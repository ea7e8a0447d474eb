// Pure functions that describe a job's account, which its launchers report. A *world* is a job without replicas.

import { clean, count, counted, span } from "./format.js";

export const STATES = { // the most urgent first
  lost: { tone: "bad", verb: "was lost" },
  stalled: { tone: "bad", verb: "is stalled" },
  restarting: { tone: "bad", verb: "is restarting" },
  failed: { tone: "bad", verb: "failed" },
  starting: { tone: "busy", verb: "is starting" },
  training: { tone: "good", verb: "is running" },
  stopped: { tone: "idle", verb: "was stopped" },
  finished: { tone: "idle", verb: "finished" },
};
const KINDS = { failure: "Failure", departure: "Departure", exclusion: "Exclusion", stall: "Stall", divergence: "Divergence" };

export const isWorld = (job) => Boolean(job.account) && !job.account.has_replicas;

export const nameOf = (account) => clean(account.job_id).replace(/^rdzv\//, "");

/** Return the accounts, the most urgent first. */
export function byUrgency(accounts) {
  const order = Object.keys(STATES);
  return accounts.toSorted((a, b) => order.indexOf(a.state) - order.indexOf(b.state));
}

/** Return a headline, as in sentence.js. */
export function headlineOf(account) {
  const { tone, verb } = STATES[account.state];
  const head = `${nameOf(account)} ${verb}`;
  const step = account.step ? [` at step ${count(account.step)}`] : [];
  return { tone, parts: [tone === "bad" ? { bad: head } : head, ...step], reason: clean(account.reason) };
}

/** Return short phrases for what an incident has cost, which is known once training continues. */
function costOf({ kind, back_s, lost_s, steps_lost }) {
  if (back_s === null) return [];
  if (kind === "stall") return [`lasted ${span(back_s)}`];
  return [`back after ${span(back_s)}`, `${steps_lost ? counted(steps_lost, "step") : "no steps"} lost`, `${span(lost_s)} of training lost`];
}

/** Return timeline entries for the incidents of all accounts, or `before` itself if nothing has changed. */
export function entriesOf(accounts, before) {
  const entries = accounts.flatMap((account) => account.incidents.map((one) => ({
    kind: one.kind === "failure" ? "failure" : "departure",
    key: `a/${account.job_id}/${one.key}`,
    at: one.at,
    name: one.step ? `step ${count(one.step)}` : nameOf(account),
    title: [KINDS[one.kind] ?? "Incident", accounts.length > 1 && `in ${nameOf(account)}`, one.step && `at step ${count(one.step)}`].filter(Boolean).join(" "),
    text: clean(one.text),
    accounted: { job: account.job_id, replica_id: one.replica, hosts: one.hosts, cost: costOf(one) },
    failure: null, incident: null, back_s: null, after: "",
  })));
  return JSON.stringify(entries) === JSON.stringify(before) ? before : entries;
}
