// The report of a job, which `report/page.py` inlines into one file with its data.

import { html, render } from "./vendor/htm-preact.js";
import { clean, count, counted, listed, percent, replicaName, span, timeOfDay } from "./format.js";

const HOSTS_SHOWN_MAX = 10;
const LANES_SHOWN_MAX = 24;
const TONES = { failure: "bad", departure: "idle", exclusion: "busy", stall: "busy", divergence: "busy" };
const OUTCOMES = { finished: ["good", "Finished"], stopped: ["idle", "Stopped"], failed: ["bad", "Failed"] };

const NUMBERED_MAX = 20;
const PERIODS = 50;
const CHECKPOINT_GAP = 2; // in percent of the time axis
const dated = new Intl.DateTimeFormat("en-GB", { dateStyle: "medium", timeStyle: "long" });

const outcomeOf = (launch) => OUTCOMES[launch.outcome] ?? ["busy", "Last seen"];
const hostsOf = ({ hosts }) => listed(hosts.map(clean));

/** Like `span`, but exact enough for the parts to add up to their total. */
function duration(seconds) {
  if (seconds < 0.001) return "none";
  if (seconds < 10 || seconds >= 3600) return span(seconds);
  if (seconds < 60) return `${Number(seconds.toFixed(1))}\u00a0s`;
  const whole = Math.round(seconds);
  return whole % 60 ? `${span(whole)} ${span(whole % 60, true)}` : span(whole);
}

function Bars({ name, title, rows, format }) {
  const most = Math.max(...rows.map(([, value]) => value)) || 1;
  return html`<figure class=${`compute ${name}`}><figcaption><b>${title}</b></figcaption>
    ${rows.length === 0 && html`<p class="empty">None</p>`}
    <ul>${rows.map(([label, value]) => html`<li><span title=${clean(label)}>${clean(label)}</span>
      <span class=${`bar ${name === "lost" ? "busy" : "bad"}`} style=${{ width: `${(100 * value) / most}%` }}></span>
      <span>${format(value)}</span></li>`)}</ul>
  </figure>`;
}

/** Return `[host, {spans, incidents}]` pairs, starting with the hosts that had the most incidents. */
function lanesOf({ spans, incidents }) {
  const lanes = new Map();
  const laneOf = (host) => lanes.get(host) ?? lanes.set(host, { spans: [], incidents: [] }).get(host);
  for (const one of spans) laneOf(one.host).spans.push(one);
  const activeAt = (at) => new Set(spans.filter((one) => one.began_at <= at && at <= one.ended_at).map((one) => one.host));
  const affected = (one) => (one.kind === "stall" && one.hosts.length === 0 ? activeAt(one.at) : one.hosts);
  incidents.forEach((one, index) => affected(one).forEach((host) => laneOf(host).incidents.push({ ...one, index })));
  return [...lanes].sort(([a, x], [b, y]) => y.incidents.length - x.incidents.length || a.localeCompare(b, "en", { numeric: true }));
}

/** Return the time axis that the charts share. Positions are in percent. */
function timeAxis({ launches }) {
  const [from, to] = [launches[0].began_at, launches.at(-1).ended_at];
  const x = (at) => Math.min(100, Math.max(0, (100 * (at - from)) / (to - from || 1)));
  const between = (a, b) => ({ left: `${x(a)}%`, right: `${100 - x(b)}%` });
  const endOf = ({ kind, at, back_s }) => {
    if (kind === "divergence") return at;
    return back_s === null ? (launches.find((one) => one.ended_at >= at)?.ended_at ?? to) : at + back_s;
  };
  return { from, to, x, between, endOf };
}

/** Return a few round steps that enclose `least` and `most`. */
function stepTicks(least, most) {
  const rough = Math.max(1, (most - least) / 5);
  const power = 10 ** Math.floor(Math.log10(rough));
  const gap = [1, 2, 5, 10].map((factor) => factor * power).find((one) => one >= rough);
  const first = Math.floor(least / gap);
  const length = Math.max(2, Math.ceil(most / gap) - first + 1);
  return Array.from({ length }, (_, index) => (first + index) * gap);
}

/** Leave out the checkpoints whose marks would cover a later one. */
function spaced(checkpoints, x) {
  if (checkpoints.length <= NUMBERED_MAX) return checkpoints;
  const shown = [];
  for (const one of checkpoints.toReversed()) {
    if (shown.length === 0 || x(shown.at(-1).at) - x(one.at) >= CHECKPOINT_GAP) shown.push(one);
  }
  return shown;
}

/** The number of incidents per period. It replaces their marks, which would cover the steps. */
function IncidentCounts({ report }) {
  const { from, to, x } = timeAxis(report);
  const periods = Array.from({ length: PERIODS }, () => []);
  report.incidents.forEach((one, index) => periods[Math.min(PERIODS - 1, Math.floor((x(one.at) * PERIODS) / 100))].push(index));
  const most = Math.max(...periods.map((indices) => indices.length));
  const bar = (indices) => html`<a class="bad" href=${`#incident-${indices[0]}`} style=${{ height: `${(100 * indices.length) / most}%` }}
    title=${`${counted(indices.length, "incident")}, from ${timeOfDay(report.incidents[indices[0]].at)}`}></a>`;
  return html`<figure class="stack">
    <figcaption><b>Incidents over time</b><span>up to ${count(most)} per ${span((to - from) / PERIODS)}</span></figcaption>
    <div class="incident-counts">${periods.map((indices) => (indices.length > 0 ? bar(indices) : html`<span></span>`))}</div>
  </figure>`;
}

function StepChart({ report }) {
  const lines = report.launches.map((one) => one.history ?? []).filter((points) => points.length > 0);
  if (lines.length === 0) return null;
  const { x, between, endOf } = timeAxis(report);
  const steps = [...lines.flat().map(([, step]) => step), ...report.checkpoints.map((one) => one.step)].sort((a, b) => a - b);
  const ticks = stepTicks(steps[0], steps.at(-1));
  const y = (step) => (100 * (ticks.at(-1) - step)) / (ticks.at(-1) - ticks[0]);
  const corners = (points) => points.map(([at, step]) => `${x(at)},${y(step)}`).join(" ");
  return html`<figure class="stack step-chart">
    <figcaption><b>Steps over time</b>${report.checkpoints.length > 0 && html`<span><i class="checkpoint"></i> checkpoint</span>`}</figcaption>
    <div class="plot">
      ${ticks.map((step) => html`<p class="step-tick" style=${{ top: `${y(step)}%` }}><span>${count(step)}</span></p>`)}
      <svg viewBox="0 0 100 100" preserveAspectRatio="none" role="img" aria-label=${`Steps ${count(steps[0])} to ${count(steps.at(-1))} over time`}>
        ${lines.map((points) => html`<polyline points=${corners(points)} />`)}
      </svg>
      ${report.incidents.length <= NUMBERED_MAX && report.incidents.map((one, index) => html`<a class=${`mark ${TONES[one.kind]}`} href=${`#incident-${index}`}
        title=${`Step ${count(one.step)}: ${clean(one.root_cause || one.cause)}`} style=${between(one.at, endOf(one))}>${badge(report, index)}</a>`)}
      ${spaced(report.checkpoints, x).map(({ at, step }) => html`<i class="checkpoint" style=${{ left: `${x(at)}%`, top: `${y(step)}%` }}
        title=${`Checkpoint of step ${count(step)}, ${timeOfDay(at)}`}></i>`)}
    </div>
  </figure>`;
}

/** The number that links an incident's mark to its row. Many numbers would cover each other. */
function badge({ incidents }, index) {
  return incidents.length <= NUMBERED_MAX && html`<b class=${`ordinal ${TONES[incidents[index].kind]}`}><span>${index + 1}</span></b>`;
}

function HostTimeline({ report }) {
  const { from, to, x, between, endOf } = timeAxis(report);
  const times = [0, 1, 2, 3, 4].map((quarter) => timeOfDay(from + (quarter * (to - from)) / 4, new Date(from * 1000)));
  const pauses = report.pauses.map(([a, b]) => `M${x(a)} 0H${x(b)}V1H${x(a)}Z`).join("");
  const lanes = lanesOf(report).map(([host, { spans, incidents }]) => html`<div class="lane">
    <span title=${clean(host)}>${clean(host)}</span>
    <div>${spans.map((one) => html`<span class="up" style=${between(one.began_at, one.ended_at)}></span>`)}
      <svg viewBox="0 0 100 1" preserveAspectRatio="none" aria-hidden="true"><path d=${pauses} /></svg>
      ${incidents.map((one) => html`<a class=${`mark ${TONES[one.kind]}`} href=${`#incident-${one.index}`}
        title=${`Step ${count(one.step)}: ${clean(one.cause)}`} style=${between(one.at, endOf(one))}></a>`)}</div>
  </div>`);
  return html`<figure class="stack">
    <figcaption><b>Timeline per host</b><span><i class="dot good"></i> training <i class="dot bad"></i> failed <i class="dot busy"></i> ${report.mode === "one_world" ? "stalled" : "stalled, excluded or diverged"} <i class="dot"></i> left</span></figcaption>
    ${lanes.slice(0, LANES_SHOWN_MAX)}
    ${lanes.length > LANES_SHOWN_MAX && html`<details><summary>${counted(lanes.length - LANES_SHOWN_MAX, "more host")}</summary>${lanes.slice(LANES_SHOWN_MAX)}</details>`}
    <div class="lane"><span></span><p class="axis">${times.map((text) => html`<span>${text}</span>`)}</p></div>
  </figure>`;
}

function Table({ name, title, headings, rows }) {
  return rows.length > 0 && html`<section class=${`charts ${name}`}><table><caption>${title}</caption>
    <thead><tr>${headings.map((heading) => html`<th scope="col">${heading}</th>`)}</tr></thead>
    <tbody>${rows.map((cells, index) => html`<tr id=${`${name}-${index}`}>${cells.map((cell) => html`<td>${cell}</td>`)}</tr>`)}</tbody>
  </table></section>`;
}

function recoveryOf({ kind, back_s, healed_from, steps_lost }) {
  if (kind === "divergence") return "";
  return [
    back_s === null ? "did not return" : `after ${duration(back_s)}`,
    healed_from && `healed from ${replicaName(healed_from)}`,
    steps_lost > 0 && `${counted(steps_lost, "step")} repeated`,
  ].filter(Boolean).join(", ");
}

function Report({ report, losses }) {
  const [tone, outcome] = outcomeOf(report.launches.at(-1));
  const facts = {
    Goodput: report.goodput === null ? "unknown" : percent(report.goodput),
    "Time observed": duration(report.observed_s),
    "Time lost": duration(report.lost_s + report.reduced_s),
    Failures: count(report.failures),
    "Steps rolled back": count(report.steps_lost),
    ...(report.checkpoints_written !== null && { "Checkpoints written": count(report.checkpoints_written) }),
    ...(report.checkpoints.length > 0 && { "Last checkpoint": `step ${count(report.checkpoints.at(-1).step)}` }),
  };
  const versions = Object.entries(report.versions).map((pair) => pair.join(" "));
  const about = [report.script, dated.format(report.launches[0].began_at * 1000), ...versions];
  const withReplicas = (cell) => (report.mode === "one_world" ? [] : [cell]);
  return html`<header class="top"><span class="brand">ProcGuard</span><span class="place">${clean(report.directory)}</span></header>
  <main class=${report.incidents.length > NUMBERED_MAX ? "report crowded" : "report"}>
    <div class="summary"><h1><span class=${`dot ${tone}`}></span>${outcome} at step ${count(report.step)}</h1>
      <p class="about">${about.filter(Boolean).map(clean).join(" · ")}</p></div>
    ${report.warnings.map((text) => html`<p class="banner">${text}</p>`)}
    <dl class="facts">${Object.entries(facts).map(([name, value]) => html`<div><dt>${name}</dt><dd>${value}</dd></div>`)}</dl>
    <section class="charts"><${StepChart} report=${report} />
      ${report.incidents.length > NUMBERED_MAX && html`<${IncidentCounts} report=${report} />`}
      <${HostTimeline} report=${report} /></section>
    ${(report.incidents.length > 0 || report.lost_s + report.reduced_s >= 0.001) && html`<section class="charts">
      <${Bars} name="lost" title="Where the lost time went" format=${duration}
        rows=${Object.entries(losses)} />
      <${Bars} name="hosts" title="Hosts that failed most" format=${count} rows=${report.host_failures.slice(0, HOSTS_SHOWN_MAX)} />
    </section>`}
    <${Table} name="root-cause" title="Root causes" headings=${["Cause", "Hosts", "Count", "Time lost"]}
      rows=${report.causes.map((one) => [html`${clean(one.cause)}<code>${clean(one.line)}</code>`, hostsOf(one), count(one.count), duration(one.lost_s)])} />
    <${Table} name="incident" title="Incidents" headings=${["When", "Step", ...withReplicas("Replica"), "Host", "Cause", "Time lost", "Back"]}
      rows=${report.incidents.map((one, index) => [html`${badge(report, index)}<time>${timeOfDay(one.at)}</time>`, count(one.step), ...withReplicas(clean(one.replica)), hostsOf(one),
        html`<span class=${TONES[one.kind]}>${one.kind}:</span> ${clean(one.root_cause || one.cause)}`, duration(one.share_s), recoveryOf(one)])} />
    <${Table} name="launch" title="Launches" headings=${["Began", "Duration", "First step", "Outcome"]}
      rows=${report.launches.map((one) => [timeOfDay(one.began_at), duration(one.ended_at - one.began_at), count(one.first_step), `${outcomeOf(one)[1]} at step ${count(one.step)}`])} />
  </main>`;
}

render(html`<${Report} ...${JSON.parse(document.getElementById("data").textContent)} />`, document.getElementById("app"));
