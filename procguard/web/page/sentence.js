// Builds the dashboard's headline, a one-sentence summary of the status. It has no side effects.
//
// A sentence has a tone, a list of parts and, if something is wrong, a reason. A part is a string, `{row}` for a
// clickable name, `{since}` for an age, or `{bad}` for highlighted text. The most urgent problem is reported.

import { headlineOf } from "./accounts.js";
import { clean, count, counted } from "./format.js";
import { sizeOf, waitInWords } from "./jobs.js";
import { troubleOf } from "./rows.js";

/** Return the headline for the store's state and all table rows. */
export function sentenceOf({ guard, recovery, jobs, worlds = [], hasGuard }, rows) {
  const own = hasGuard && rows.some((row) => row.id !== null) ? rows.filter((row) => row.id !== null) : rows;
  const noun = own.some((row) => row.id !== null) ? "worker" : own.some((row) => row.rank.member.group_world_size > 1) ? "rank" : "replica";
  const up = own.filter((row) => row.tone === "good" || row.state === "suspect" || row.state === "straggler");
  const rowsPerReplica = (job) => (noun === "rank" ? (job.members[0]?.group_world_size ?? 1) : 1);
  const absent = noun === "worker" ? 0 : jobs.reduce((sum, job) => sum + (sizeOf(job) - job.members.length) * rowsPerReplica(job), 0);
  const share = `${count(up.length)} of ${counted(own.length + absent, noun)} running`;
  if (guard?.state === "gave_up") {
    return { tone: "bad", parts: [{ bad: "The guard gave up" }], reason: clean(guard.reason) || "unknown reason" };
  }
  if (guard?.state === "stopping") {
    return { tone: "busy", parts: ["The guard is shutting down"], reason: clean(guard.reason) || "all workers are stopped" };
  }
  if (recovery) return recovering(recovery, own, share);
  const inState = (state) => jobs.find((job) => job.health?.state === state);
  const stalled = inState("stalled");
  if (stalled) {
    const parts = [{ bad: `${clean(stalled.job_id)} is stalled` }, ` at step ${count(stalled.health.step)}`];
    return { tone: "bad", parts, reason: clean(stalled.health.reason) };
  }
  const world = worlds.length > 0 && headlineOf(worlds[0]);
  if (world && (world.tone === "bad" || own.every((row) => row.tone === "idle"))) return world;
  if (!own.length) return { tone: "idle", parts: [hasGuard ? "No workers yet" : "No replicas yet"] };
  const bad = own.filter((row) => row.tone === "bad").sort((a, b) => troubleOf(a) - troubleOf(b));
  if (bad.length) return { tone: "bad", parts: [...troubled(bad), ` · ${share}`], reason: bad[0].why };
  const busy = own.filter((row) => row.tone === "busy");
  const idle = own.filter((row) => row.tone === "idle");
  if (idle.length === own.length) {
    const states = new Set(own.map((row) => row.state));
    const word = states.size === 1 ? [...states][0] : "stopped";
    const all = own.length === 1 ? "The only" : own.length === 2 ? "Both" : `All ${count(own.length)}`;
    const verb = word === "finished" || word === "left" ? (own.length === 1 ? "has" : "have") : own.length === 1 ? "is" : "are";
    return { tone: "idle", parts: [`${all} ${noun}${own.length === 1 ? "" : "s"} ${verb} ${word}`] };
  }
  const stuck = jobs.find((job) => waitInWords(job.waiting));
  if (stuck) return { tone: "busy", parts: [`${share} · ${clean(stuck.job_id)} is waiting for a quorum`], reason: waitInWords(stuck.waiting) };
  const impaired = inState("degraded") ?? inState("paused") ?? inState("starting");
  if (impaired) {
    return { tone: "busy", parts: [`${share} · ${clean(impaired.job_id)} is ${impaired.health.state}`], reason: clean(impaired.health.reason) };
  }
  return { tone: busy.length ? "busy" : "good", parts: [share] };
}

function recovering(recovery, rows, share) {
  const failed = recovery.failed.map((id) => rows.find((row) => row.id === id)).filter(Boolean);
  const at = recovery.steps.findIndex((step) => step.state === "doing");
  const steps = at < 0 ? "recovery in progress" : `recovery ${at + 1} of ${recovery.steps.length}: ${clean(recovery.steps[at].step)}`;
  const again = recovery.attempt > 1 ? `, attempt ${recovery.attempt} of ${recovery.max_attempts}` : "";
  const why = failed[0]?.why || failed[0]?.failureText;
  const parts = [...troubled(failed, recovery.started_at), ` · ${share}`];
  return { tone: "bad", parts, reason: [`${steps}${again}`, why].filter(Boolean).join("; ") };
}

/** Return headline parts that name the first unhealthy row, when it failed, and how many others there are. */
function troubled(rows, since = null) {
  if (!rows.length) return ["Recovering workers"];
  const [first] = rows;
  const state = first.tone === "bad" ? first.state : "failed";
  const verb = state === "failed" || state === "gave up" ? ` ${state}` : ` is ${state}`;
  const at = since ?? (first.up ? null : first.since);
  const others = rows.length > 1 ? [{ bad: `, ${counted(rows.length - 1, "other")} unhealthy` }] : [];
  return [{ row: first }, { bad: verb }, ...(at ? [" ", { since: at }, " ago"] : []), ...others];
}
