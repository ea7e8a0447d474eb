// Sends start, stop, restart and kill commands, and tracks their outcomes.

import { reasonOf } from "./event_stream.js";
import { clean, counted, listed } from "./format.js";
import { changed } from "./store.js";

const SHOWN_MS = 6000;
export const VERBS = {
  start: { label: "Start", doing: "starting", done: "started", not: "not running; check its log" },
  restart: { label: "Restart", doing: "restarting", done: "restarted", not: "was not restarted; check its log" },
  stop: { label: "Stop", doing: "stopping", done: "stopped", not: "is still running" },
  kill: { label: "Kill", doing: "killing", done: "killed", not: "has no process to kill" },
};

/** The latest outcome per row key, or under "many" for a bulk command: `{state: "doing" | "done" | "refused", text}`. */
export const outcomes = new Map();

function note(key, state, text) {
  const outcome = { state, text };
  outcomes.set(key, outcome);
  changed();
  if (state === "done") setTimeout(() => outcomes.get(key) === outcome && forget(key), SHOWN_MS);
}

export function forget(key) {
  if (outcomes.delete(key)) changed();
}

/** Send a command to one worker. The outcome is shown in its row. */
export async function command(verb, row) {
  const words = VERBS[verb];
  note(row.key, "doing", `${words.doing}…`);
  const [answer, refusal] = await post(`api/workers/${encodeURIComponent(row.id)}/command`, { command: verb });
  if (refusal) note(row.key, "refused", `${words.label.toLowerCase()} failed: ${refusal}`);
  else if (!answer.ok) note(row.key, "refused", words.not);
  else note(row.key, "done", answer.changed ? words.done : `already ${words.done}`);
}

/** Evict a replica at the lighthouse. Its process is not signaled. */
export async function killReplica({ key, rank }) {
  note(key, "doing", "killing…");
  const [, refusal] = await post("api/lighthouse/kill", { replica_id: rank.member.replica_id, job_id: rank.job });
  note(key, refusal ? "refused" : "done", refusal ? `kill failed: ${refusal}` : "killed");
}

/** Send a command to several workers. The outcome is shown above the table. */
export async function commandMany(verb, rows) {
  const words = VERBS[verb];
  note("many", "doing", `${words.doing} ${counted(rows.length, "worker")}…`);
  const [answer, refusal] = await post("api/command", { command: verb, workers: rows.map((row) => row.id) });
  if (refusal) return note("many", "refused", `${words.label.toLowerCase()} failed: ${refusal}`);
  const results = Array.isArray(answer) ? answer : Object.values(answer.workers ?? answer);
  const failed = results.filter((one) => !one.ok).map((one) => clean(one.worker_id));
  const done = results.length - failed.length;
  if (!failed.length) return note("many", "done", `${counted(done, "worker")} ${words.done}`);
  note("many", "refused", `${done} ${words.done}; ${listed(failed)}: ${words.not}`);
}

async function post(url, body) {
  try {
    const response = await fetch(url, {
      method: "POST",
      headers: { "Content-Type": "application/json", Accept: "application/json" },
      body: JSON.stringify(body),
    });
    return response.ok ? [await response.json(), ""] : [null, clean(await reasonOf(response))];
  } catch {
    return [null, "the server cannot be reached; the outcome is unknown"];
  }
}
