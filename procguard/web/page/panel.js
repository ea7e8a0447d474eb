// The side panel, which shows a worker with its log, or a failure with its report.

import { Component, html } from "./vendor/htm-preact.js";
import { Age } from "./clock.js";
import { killReplica, outcomes, VERBS } from "./commands.js";
import { askToConfirm } from "./dialogs.js";
import { reasonOf } from "./event_stream.js";
import { amount, clean, count, counted, span, timeOfDay } from "./format.js";
import { LogView, TerminalBlock } from "./log_view.js";
import { confirmAndSend } from "./table.js";
import { effects } from "./timeline_view.js";

const FAILURES_SHOWN_MAX = 3;

function Facts({ facts }) {
  const known = facts.filter(([, value]) => value !== null && value !== undefined && value !== "" && value !== false);
  return html`<dl class="facts">${known.map(([name, value]) => html`<div key=${name}><dt>${name}</dt><dd>${value}</dd></div>`)}</dl>`;
}

function Head({ title, tone, children, close }) {
  return html`<header class="panel-head">
    <span class=${`dot ${tone}`}></span><h2 id="panel-title" tabindex="-1" title=${title}>${title}</h2>${children}
    <button class="icon close" onClick=${close} title="Close (Esc)" aria-label="Close"></button></header>`;
}

/** Failures of one worker, newest first. */
function Failures({ entries, open }) {
  if (!entries.length) return null;
  return html`<ul class="failures">${entries.slice(0, FAILURES_SHOWN_MAX).map((entry) => html`<li key=${entry.key}>
      <button onClick=${() => open(entry.key)}><time>${timeOfDay(entry.at)}</time> ${entry.text}</button></li>`)}
    ${entries.length > FAILURES_SHOWN_MAX && html`<li class="more">and ${counted(entries.length - FAILURES_SHOWN_MAX, "earlier failure")}</li>`}</ul>`;
}

async function confirmEviction(row) {
  const explanation = "The lighthouse evicts this replica, and the others continue. Its process is not signaled and can rejoin.";
  if (await askToConfirm(`Kill ${row.name}?`, explanation, `Kill ${row.name}`, true)) await killReplica(row);
}

/** The details of a table row, which is a worker, a replica, or both. */
export class RowPanel extends Component {
  state = { stream: this.props.row.tone === "bad" ? "stderr" : "stdout", isChosen: false };

  /** A failed worker's panel opens on stderr. Fall back to stdout if stderr is empty. */
  whenEmpty = () => {
    if (!this.state.isChosen) this.setState({ stream: "stdout" });
  };

  render({ row, failures, open, close }, { stream }) {
    const { worker, rank } = row;
    const outcome = outcomes.get(row.key);
    return html`
      <${Head} title=${row.name} tone=${row.tone} close=${close} />
      <p class="lead"><b class=${row.tone}>${row.state}</b>${row.since && html` for <${Age} since=${row.since} />`}
        ${row.why && html`<span class="reason">${row.why}</span>`}</p>
      ${(worker || row.up || outcome) && html`<div class="buttons">
        ${worker && (row.up ? ["restart", "stop", "kill"] : ["start"]).map((verb) => html`<button key=${verb}
          class=${verb === "kill" ? "danger" : ""} onClick=${() => confirmAndSend(verb, [row])}>${VERBS[verb].label}</button>`)}
        ${!worker && row.up && html`<button class="danger" onClick=${() => confirmEviction(row)}>Kill</button>`}
        ${outcome && html`<span role="status" class=${`outcome ${outcome.state}`}>${outcome.text}</span>`}</div>`}
      <${Facts} facts=${[
        ["Replica", rank && rank.name !== row.name && rank.name.replace(/^replica /, "")],
        ["Step", rank && count(row.step)], ["Host", row.host], ["PID", row.pid],
        ["Restarts", worker && `${worker.restarts} of ${worker.max_restarts} in ${span(worker.restart_window_s)}`],
        ["CPU", row.cpu !== null && `${row.cpu} %`], ["Memory", row.memory],
        ["Tasks", worker?.tasks.length > 0 && worker.tasks.map(clean).join(", ")],
        ["Last exit", row.up && !failures.length && worker?.last_exit && `${clean(worker.last_exit.text)}${worker.last_exit.at ? `, ${timeOfDay(worker.last_exit.at)}` : ""}`],
        ["Adopted", worker?.adopted && "from an earlier guard"],
        ["Incarnation", rank?.member.incarnation],
      ]} />
      <${Failures} entries=${failures} open=${open} />
      ${worker && html`<div class="log-head"><div class="choice" role="group" aria-label="Log">${["stdout", "stderr"].map((name) => html`
          <button key=${name} aria-pressed=${stream === name ? "true" : "false"} onClick=${() => this.setState({ stream: name, isChosen: true })}>${name}</button>`)}</div>
        <a href=${`api/workers/${encodeURIComponent(row.id)}/logs?stream=${stream}&tail=1000000`} target="_blank" rel="noopener">As plain text</a></div>
        <${LogView} key=${`${row.id}/${stream}`} id=${row.id} stream=${stream} whenEmpty=${this.whenEmpty} />`}`;
  }
}

/** The stages of the job's recovery from an incident, with their times. */
function RecoveryStages({ incident }) {
  const moments = [
    [0, `${counted(incident.told_count, "peer")} notified${incident.silent_s ? `, at most ${span(incident.silent_s)} after the failure` : ""}`],
    [incident.next_quorum_s, "new quorum formed"],
    [incident.next_step_s, incident.next_step !== null && `step ${count(incident.next_step)} committed without it`],
    [incident.healed_s, `rejoined and healed${incident.healed_steps === null ? "" : `, ${counted(incident.healed_steps, "step")} later`}`],
  ].filter(([after_s]) => after_s !== null && after_s !== undefined);
  return html`<ol class="course">${moments.map(([after_s, what]) => html`<li><b>${after_s ? `+ ${span(after_s)}` : "0 ms"}</b>${what}</li>`)}</ol>
    <p class="cost">${[
      incident.steps_lost > 0 ? `${counted(incident.steps_lost, "step")} retried` : "No step retried",
      incident.seconds_lost > 0 && `${span(incident.seconds_lost)} of training lost`,
    ].filter(Boolean).join(" · ")}</p>`;
}

/** A hung process's stack traces, or else the kernel wait channel of each thread. */
function Hang({ report: { stacks, stacks_by, threads } }) {
  if (!stacks && !threads?.length) return null;
  const waits = threads?.map(({ thread, name, sleeps_in }) => `${name} (${thread}): ${sleeps_in || "running"}`);
  return html`<h3>Stack traces</h3>
    <${TerminalBlock} label="Stack traces" text=${stacks || waits.join("\n")} />
    ${!stacks && stacks_by && html`<p class="calm">No stacks: ${clean(stacks_by)}</p>`}`;
}

/** The details of a failure: its impact on the job, the exit status and the last lines of stderr. */
export class FailurePanel extends Component {
  state = { report: null, trouble: "" };

  async componentDidMount() {
    const { failure } = this.props.entry;
    if (!failure) return;
    try {
      const response = await fetch(`api/failures/${encodeURIComponent(failure.id)}`);
      if (response.ok) this.setState({ report: await response.json() });
      else this.setState({ trouble: clean(await reasonOf(response)) });
    } catch {
      this.setState({ trouble: "the server cannot be reached; try again later" });
    }
  }

  render({ entry, row, failures, open, close }, { report, trouble }) {
    const { failure, incident } = entry;
    const did = effects({ ...entry, incident: null });
    const hosts = (incident ?? entry.accounted)?.hosts ?? [];
    const machine = report?.machine;
    const runs = report?.history ?? [];
    return html`
      <${Head} title=${entry.title ?? `${entry.name} ${entry.kind === "departure" ? "left" : "failed"}`} tone=${entry.kind === "departure" ? "idle" : "bad"} close=${close} />
      <p class="lead"><time>${timeOfDay(entry.at)}</time>, <${Age} since=${entry.at} /> ago
        <span class="reason">${entry.text}</span>${did.join(" · ")}</p>
      ${row && html`<div class="buttons"><button onClick=${() => open(row.key)}>${row.id ? "Log of " : ""}${row.name}</button></div>`}
      ${incident && html`<h3>Job impact</h3><${RecoveryStages} incident=${incident} />`}
      ${!failure && hosts.length > 0 && html`<${Facts} facts=${[["Host", hosts.map(clean).join(", ")]]} />`}
      ${trouble && html`<p class="trouble">${trouble}</p>`}
      ${report && html`
        <h3>Process</h3>
        <${Facts} facts=${[
          ["Exit", !entry.text.includes(clean(report.exit?.text)) && clean(report.exit?.text)], ["Class", clean(report.exit?.kind)], ["PID", report.pid],
          ["Ran for", report.started_at && span(report.at - report.started_at)],
          ["Earlier runs", runs.length > 0 && count(runs.length)],
          ["Available memory", machine && `${amount(machine.memory_available_bytes)} of ${amount(machine.memory_bytes)}`],
          ["Load", machine && `${machine.load[0].toFixed(1)} on ${counted(machine.cpus, "CPU")}`],
        ]} />
        <${Hang} report=${report} />
        <h3>Last lines of stderr</h3>
        ${report.stderr ? html`<${TerminalBlock} label="Last lines of stderr" text=${report.stderr} />` : html`<p class="empty">No output on stderr</p>`}`}
      ${failures.length > 0 && html`<h3>Earlier failures</h3><${Failures} entries=${failures} open=${open} />`}`;
  }
}
