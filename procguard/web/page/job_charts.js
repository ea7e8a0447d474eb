// Plots for each job: throughput with incidents, compute time per replica, and the stack of a stall.

import { html } from "./vendor/htm-preact.js";
import { clean, count, replicaName, span } from "./format.js";
import { conditionOf } from "./jobs.js";
import { TerminalBlock } from "./log_view.js";

const JOBS_SHOWN_MAX = 3;
const BARS_SHOWN_MAX = 6;
const HEADROOM = 1.15;
const INCIDENTS = { stall: "Stall", quarantine: "Quarantine", bad_batch: "Bad batch" };

const rateOf = (sample) => sample.steps / sample.duration_s;
const rateText = (rate) => (rate > 0 && rate < 1 ? `${span(1 / rate)} per step` : `${rate.toFixed(1)} steps/s`);

/** Failures and health incidents as `{age_s, duration_s, tone, text}`. */
function marksOf({ incidents, health, account }) {
  const accounted = account?.incidents.filter((one) => one.kind === "failure").map(({ at, text }) => (
    { age_s: account.at - at, duration_s: 0, tone: "bad", text: clean(text) }));
  const failures = accounted ?? (incidents ?? []).filter((one) => !one.departure).map(({ age_s, replica_id, cause }) => (
    { age_s, duration_s: 0, tone: "bad", text: `${replicaName(replica_id)} failed: ${clean(cause.words)}` }));
  return [...failures, ...health.incidents.map(({ age_s, duration_s, kind, reason }) => ({
    age_s, duration_s: duration_s ?? age_s, tone: kind === "stall" ? "bad" : "busy", text: `${INCIDENTS[kind] ?? kind}: ${clean(reason)}`,
  }))];
}

/** Both axes are in percent, so the plot stretches with the page. */
function Throughput({ job }) {
  const { history } = job.health;
  const window_s = history[0].age_s + history[0].duration_s;
  const peak = Math.max(...history.map(rateOf));
  const x = (age_s) => Math.max(0, 100 - (100 * age_s) / window_s);
  const y = (sample) => 100 - (peak && (100 * rateOf(sample)) / (HEADROOM * peak));
  const points = history.map((one) => `${x(one.age_s + one.duration_s)},${y(one)} ${x(one.age_s)},${y(one)}`).join(" ");
  const marks = marksOf(job).filter((mark) => mark.age_s - mark.duration_s <= window_s);
  const current = rateText(rateOf(history.at(-1)));
  return html`<figure class="throughput">
    <figcaption><b>${clean(job.job_id)}</b> throughput<span>${current}${peak > 0 && `, peak ${rateText(peak)}`}</span></figcaption>
    <div class="plot">
      <svg viewBox="0 0 100 100" preserveAspectRatio="none" role="img" aria-label=${`Throughput over the last ${span(window_s)}, now ${current}`}>
        <polygon points=${`0,100 ${points} ${x(history.at(-1).age_s)},100`} /><polyline points=${points} />
      </svg>
      ${marks.map(({ age_s, duration_s, tone, text }) => html`<span class=${`mark ${tone}`} role="img"
        aria-label=${text} title=${`${span(age_s)} ago. ${text}`} style=${{ left: `${x(age_s)}%`, right: `${100 - x(age_s - duration_s)}%` }}></span>`)}
    </div>
    <p class="axis"><span>${span(window_s)} ago</span><span>now</span></p>
  </figure>`;
}

function ComputeTimes({ members }) {
  const shown = members.toSorted((a, b) => b.compute_s - a.compute_s).slice(0, BARS_SHOWN_MAX);
  const longest_s = shown[0].compute_s || 1;
  const rest = members.length > shown.length && `slowest ${shown.length} of ${count(members.length)}`;
  return html`<figure class="compute">
    <figcaption>Compute time per step<span>${rest}</span></figcaption>
    <ul>${members.filter((member) => shown.includes(member)).map((member) => html`<li key=${member.replica_id}>
      <span title=${replicaName(member.replica_id)}>${replicaName(member.replica_id)}</span>
      <span class=${`bar ${conditionOf(member)?.tone ?? "good"}`} style=${{ width: `${(100 * member.compute_s) / longest_s}%` }}></span>
      <span>${span(member.compute_s)}</span></li>`)}</ul>
  </figure>`;
}

export function JobCharts({ jobs }) {
  const isStalled = (job) => job.health.state === "stalled";
  const shown = jobs.filter((job) => job.health?.history.length || job.health?.stack)
    .sort((a, b) => isStalled(b) - isStalled(a)).slice(0, JOBS_SHOWN_MAX);
  return shown.map((job) => {
    const { history, stack, waited_for } = job.health;
    const timed = job.members.filter((member) => member.state === "alive" && member.compute_s !== null);
    const label = `Stack of ${replicaName(waited_for[0] ?? "")}`;
    return html`<section key=${job.job_id} class="charts" aria-label=${`Progress of ${clean(job.job_id)}`}>
      ${history.length > 0 && html`<${Throughput} job=${job} />`}
      ${timed.length > 0 && html`<${ComputeTimes} members=${timed} />`}
      ${stack && html`<figure class="stack"><figcaption>${label}</figcaption><${TerminalBlock} label=${label} text=${stack} /></figure>`}
    </section>`;
  });
}
