// The card of a job without replicas: its figures, its steps over time, and its nodes.

import { html } from "./vendor/htm-preact.js";
import { nameOf, STATES } from "./accounts.js";
import { clean, count, counted, percent, span, timeOfDay } from "./format.js";

const HOSTS_SHOWN_MAX = 64;

/** Return `[label, value, note]` for each figure that applies to the job. */
function figuresOf(account) {
  const { step, step_s, nodes, spares, steps_at_risk, checkpoint_step, snapshot_at, failures, goodput } = account;
  const ago = (at) => `${span(Math.max(0, account.at - at), true)} ago`;
  const isSaved = steps_at_risk !== null;
  const isSettled = account.incidents.every((one) => one.kind !== "failure" || one.back_s !== null);
  const saves = [checkpoint_step !== null && ago(account.checkpoint_at), snapshot_at !== null && `snapshot ${ago(snapshot_at)}`];
  return [
    ["Step", step ? count(step) : "None yet", step_s !== null && `${span(step_s)} per step`],
    nodes.length > 0 && ["Nodes", count(nodes.length), spares.length ? counted(spares.length, "spare") : "no spares"],
    isSaved && ["Work at risk", counted(steps_at_risk, "step"), steps_at_risk > 0 && step_s !== null && `${span(steps_at_risk * step_s)} not on disk`],
    isSaved && ["Last checkpoint", checkpoint_step === null ? "None yet" : `Step ${count(checkpoint_step)}`, saves.filter(Boolean).join(", ")],
    ["Failures", count(failures), failures > 0 && step > 0 && isSettled && `${account.steps_lost ? counted(account.steps_lost, "step") : "no steps"} lost`],
    goodput !== null && ["Goodput", percent(goodput), account.lost_s > 0 && `${span(account.lost_s)} lost`],
  ].filter(Boolean);
}

/** Both axes are in percent, so the plot stretches with the page. */
function Steps({ account }) {
  const { history, incidents, state } = account;
  const at = ["finished", "stopped", "failed"].includes(state) ? history.at(-1)[0] : account.at;
  const steps = history.map(([, step]) => step);
  const [from, least, most] = [history[0][0], Math.min(...steps), Math.max(...steps)];
  const x = (time) => Math.min(100, Math.max(0, (100 * (time - from)) / (at - from || 1)));
  const y = (step) => 100 - (100 * (step - least)) / (most - least || 1);
  const points = [...history, [at, steps.at(-1)]].map(([time, step]) => `${x(time)},${y(step)}`).join(" ");
  const range = `${count(least)} to ${count(most)}`;
  return html`<figure class="steps">
    <figcaption>Steps over time<span>${range}</span></figcaption>
    <div class="plot">
      <svg viewBox="0 0 100 100" preserveAspectRatio="none" role="img" aria-label=${`Steps ${range} over ${span(at - from)}`}>
        <polyline points=${points} />
      </svg>
      ${incidents.map((one) => html`<span key=${one.key} class=${`mark ${one.kind === "failure" ? "bad" : "busy"}`} role="img"
        aria-label=${clean(one.text)} title=${clean(one.text)}
        style=${{ left: `${x(one.at)}%`, right: `${100 - x(one.back_s === null ? at : one.at + one.back_s)}%` }}></span>`)}
    </div>
    <p class="axis"><time>${timeOfDay(from)}</time><time>${timeOfDay(at)}</time></p>
  </figure>`;
}

/** Each host once, those with failures first. A host that has failed is listed even after it has left. */
function Hosts({ account: { nodes, spares, host_failures, incidents, state } }) {
  const failures = new Map(host_failures);
  const down = new Set(state === "restarting" ? incidents.filter((one) => one.back_s === null).flatMap((one) => one.hosts) : []);
  const hosts = [...new Set([...failures.keys(), ...nodes.toSorted(), ...spares])];
  const item = (host) => {
    const [ranked, waiting] = [nodes, spares].map((all) => all.filter((one) => one === host).length);
    const notes = [
      ranked > 0 && ranked + waiting > 1 && counted(ranked, "node"), waiting > 0 && (ranked + waiting > 1 ? counted(waiting, "spare") : "spare"),
      !ranked && !waiting && "not in the job", failures.has(host) && counted(failures.get(host), "failure"),
    ];
    const tone = down.has(host) ? "bad" : ranked && state === "training" ? "good" : "idle";
    return html`<li key=${host}><span class=${`dot ${tone}`}></span>${clean(host)}<span class="calm">${notes.filter(Boolean).join(", ")}</span></li>`;
  };
  return hosts.length > 0 && html`<ul class="hosts" aria-label="Hosts">${hosts.slice(0, HOSTS_SHOWN_MAX).map(item)}
    ${hosts.length > HOSTS_SHOWN_MAX && html`<li class="calm">and ${count(hosts.length - HOSTS_SHOWN_MAX)} more</li>`}</ul>`;
}

export function World({ account }) {
  return html`<section class="charts world" aria-label=${`Progress of ${nameOf(account)}`}>
    <h2>${nameOf(account)}<span class="calm">${clean(account.script)}</span>
      <span class=${STATES[account.state].tone}>${account.state}</span></h2>
    ${account.is_checkpoint_failing && html`<p class="bad">Checkpoints are failing. The job's log gives the reason.</p>`}
    ${account.warnings.map((warning) => html`<p class="busy">${clean(warning)}</p>`)}
    <dl>${figuresOf(account).map(([label, value, note]) => html`<div key=${label}><dt>${label}</dt><dd><b>${value}</b>${note}</dd></div>`)}</dl>
    ${account.history.length > 1 && html`<${Steps} account=${account} />`}
    <${Hosts} account=${account} />
  </section>`;
}
