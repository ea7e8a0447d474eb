// Pure helpers that describe a job's progress and why it is waiting for a quorum.

import { clean } from "./format.js";

const WAIT_SHOWN_AFTER_S = 3;
const WAITS = {
  too_few_replicas: "too few replicas",
  no_majority: "no majority",
  previous_members_missing: "members of the last quorum have not joined yet",
  members_missing: "live replicas have not joined yet",
  settling: "the lighthouse just started and is waiting for members to reconnect",
  quorum_stands: "new replicas join at the next step boundary",
};

export const HEALTH_TONES = { starting: "busy", training: "good", paused: "busy", degraded: "busy", stalled: "bad", finished: "idle" };

/** `{state, tone, why}` for a live replica that blocks or slows its job, and otherwise null. */
export function conditionOf(member, health = null) {
  const { quarantine, straggler } = member;
  if (member.state !== "alive") return null;
  if (quarantine) return { state: "quarantined", tone: "bad", why: clean(quarantine.reason) };
  if (health?.waited_for.includes(member.replica_id)) return { state: "blocking", tone: "bad", why: "the other replicas are waiting for it" };
  if (!straggler) return null;
  const why = `${straggler.factor.toFixed(1)}x the median compute time; the other replicas wait for ${Math.round(100 * straggler.cost)} % of each step`;
  return { state: "straggler", tone: "busy", why };
}

/** The number of replicas in a job, including those that never joined. */
export const sizeOf = (job) => Math.max(job.members.length, job.health?.expected_replicas ?? 0);

export const stepOf = (job) => Math.max(0, ...job.members.map((member) => member.step));

/** Describe why a job has no quorum, or return an empty string if it is not waiting for one. */
export function waitInWords(waiting) {
  if (!waiting || waiting.reason === "nobody_asked") return "";
  const missing = waiting.missing.length ? `; missing: ${waiting.missing.map(clean).join(", ")}` : "";
  return `${waiting.have} of ${waiting.need}: ${WAITS[waiting.reason] ?? waiting.reason}${missing}`;
}

/** Hides short quorum waits, because every step begins by waiting for the slowest replica. */
export class LongWaits {
  constructor() {
    this.since = new Map(); // job ID -> [step, when the wait in that step began]
  }

  /** Return `jobs` with `waiting` cleared for each job that has waited only briefly. */
  of(jobs, now) {
    return jobs.map((job) => {
      const [step, at] = this.since.get(job.job_id) ?? [];
      const isSame = job.waiting && step === stepOf(job);
      this.since.set(job.job_id, [stepOf(job), isSame ? at : now]);
      return isSame && now - at >= WAIT_SHOWN_AFTER_S ? job : { ...job, waiting: null };
    });
  }
}
