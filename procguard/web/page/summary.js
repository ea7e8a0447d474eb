// The summary at the top of the dashboard: the headline, its reason, and each job's progress. Its height is stable.

import { html } from "./vendor/htm-preact.js";
import { STATES } from "./accounts.js";
import { Age } from "./clock.js";
import { clean, count, counted, percent, span } from "./format.js";
import { HEALTH_TONES, sizeOf, stepOf, waitInWords } from "./jobs.js";
import { store } from "./store.js";

const DEBOUNCE_MS = 500;

/** Debounces the headline so that it does not flicker. Brief problems appear only in the table and the timeline. */
export class DebouncedHeadline {
  /** `draw()` is called when the delay has passed, so that the caller calls `of` again. */
  constructor(draw) {
    this.draw = draw;
    this.shown = null;
    this.next = { about: "", since: 0 };
  }

  /** Return the sentence to show. A new problem replaces the previous sentence only after a short delay. */
  of(sentence) {
    const about = problemKey(sentence);
    if (!this.shown || sentence.tone === "good" || about === problemKey(this.shown)) {
      this.next.about = "";
      return (this.shown = sentence);
    }
    if (this.next.about !== about) {
      this.next = { about, since: performance.now() };
      setTimeout(this.draw, DEBOUNCE_MS + 20);
    }
    return performance.now() - this.next.since < DEBOUNCE_MS ? this.shown : (this.shown = sentence);
  }
}

/** Identifies the problem that a sentence reports, ignoring counts and ages. */
const problemKey = ({ tone, parts }) => [tone, ...parts.map((part) => part.row?.key ?? part.bad ?? "")].join("/");

/** The main problem in a word or two, or an empty string. */
export function problemOf(jobs, bad, worlds = []) {
  const world = worlds.find(({ state }) => STATES[state].tone === "bad");
  if (world) return world.state;
  const state = ["stalled", "degraded"].find((one) => jobs.some((job) => job.health?.state === one));
  return bad && state !== "stalled" ? `${count(bad)} unhealthy` : (state ?? "");
}

export function Summary({ rows, sentence, last, open }) {
  const { jobs, worlds, lighthouse } = store;
  const bad = rows.filter((row) => row.tone === "bad").length;
  const isSilent = lighthouse?.address && !lighthouse.reachable;
  return html`<div class="summary">
    <h1><span class=${`dot ${sentence.tone}`}></span><span class="words"><${Parts} parts=${sentence.parts} open=${open} /></span></h1>
    <p class="unseen" role="status">${problemOf(jobs, bad, worlds) || "All healthy"}</p>
    <${Reason} sentence=${sentence} last=${last} open=${open} />
    ${jobs.length > 0 && html`<ul class="jobs" aria-label="Jobs">
      ${jobs.map((job) => html`<${Job} key=${job.job_id} job=${job} />`)}</ul>`}
    ${isSilent && html`<p class="calm">The lighthouse ${clean(lighthouse.address)} is not responding: ${clean(lighthouse.error)}</p>`}
  </div>`;
}

function Parts({ parts, open }) {
  return parts.map((part) => {
    if (part.row) return html`<button class=${`link ${part.row.tone}`} onClick=${() => open(part.row.key)}>${part.row.name}</button>`;
    if (part.bad) return html`<span class="bad">${part.bad}</span>`;
    return part.since ? html`<${Age} since=${part.since} />` : part;
  });
}

/** The line below the headline: the reason for the current problem, or else the last failure. */
function Reason({ sentence, last, open }) {
  if (sentence.reason) return html`<p class="reason" title=${sentence.reason}>${sentence.reason}</p>`;
  if (last) {
    return html`<p class="reason calm">Last failure <${Age} since=${last.at} /> ago:${" "}
      <button class="link" onClick=${() => open(last.key)}>${last.name}</button>, ${last.text}</p>`;
  }
  const { guard, lighthouse, jobsAt, rows } = store;
  const since = rows.size > 0 && (guard?.started_at ?? (lighthouse?.snapshot ? jobsAt - lighthouse.snapshot.uptime_s : null));
  return html`<p class="reason calm">${since && html`No failure for <${Age} since=${since} />`}</p>`;
}

/** One job's progress, quorum, checkpoints and cost of failures. */
function Job({ job }) {
  const alive = job.members.filter((member) => member.state === "alive").length;
  const wait = waitInWords(job.waiting);
  const { cost, health, outcome, saved } = job;
  const isStopped = health?.state === "finished" && outcome?.outcome === "stopped";
  const incidents = cost && [cost.failures && counted(cost.failures, "failure"), cost.departures && counted(cost.departures, "departure")].filter(Boolean);
  return html`<li><b>${clean(job.job_id)}</b>
    ${health && html`<span class=${HEALTH_TONES[health.state]} title=${clean(health.reason)}>${isStopped ? "stopped" : health.state} for ${span(health.in_state_s, true)}</span>`}
    <span>step ${count(health?.step ?? stepOf(job))}</span>
    ${outcome?.lost_steps > 0 && html`<span class="bad" title=${`The job ${clean(outcome.last_loss)}`}>${count(outcome.lost_steps)} committed steps lost</span>`}
    ${saved && saved.snapshot_age_s !== null && html`<span>snapshot ${span(saved.snapshot_age_s, true)} ago</span>`}
    ${saved?.mirror_age_s != null && html`<span>mirror ${span(saved.mirror_age_s, true)} ago</span>`}
    ${saved && html`<span>${saved.checkpoint_age_s === null ? "no checkpoint" : `checkpoint ${span(saved.checkpoint_age_s, true)} ago`}</span>`}
    ${saved?.is_failing && html`<span class="bad" title="The trainers' logs give the reason">checkpoints are failing</span>`}
    <span>${alive} of ${counted(sizeOf(job), "replica")} alive</span>
    ${job.quorum && html`<span title=${job.quorum.replica_ids.map(clean).join(", ")}>quorum of ${job.quorum.replica_ids.length}</span>`}
    ${wait && html`<span class="busy">waiting for a quorum, ${wait}</span>`}
    ${job.divergence && html`<span class="bad">diverged: ${clean(job.divergence.divergence.words)}</span>`}
    ${incidents?.length > 0 && html`<span>${incidents.join(" and ")} cost ${span(cost.seconds_lost)} and ${counted(cost.steps_lost, job.account ? "step" : "retried step")}</span>`}
    ${health && health.goodput !== null && html`<span title="Stalls, failed steps and missing replicas lower it">goodput ${percent(health.goodput)}</span>`}
    ${!health && cost && cost.training_ratio !== null && html`<span title="Effective training time ratio">trained ${percent(cost.training_ratio)} of the time</span>`}
  </li>`;
}
