// The dashboard's root component. It composes the other components and holds the view state (filter, sort, selection).

import { Component, html, render } from "./vendor/htm-preact.js";
import { now } from "./clock.js";
import { forget, outcomes, VERBS } from "./commands.js";
import { showKeys } from "./dialogs.js";
import { clean, count, counted, timeOfDay } from "./format.js";
import { JobCharts } from "./job_charts.js";
import { FailurePanel, RowPanel } from "./panel.js";
import { sentenceOf } from "./sentence.js";
import { drawHistories } from "./sparkline.js";
import { onChange, startFollowing, store } from "./store.js";
import { DebouncedHeadline, problemOf, Summary } from "./summary.js";
import { Table, confirmAndSend } from "./table.js";
import { timelineOf } from "./timeline.js";
import { Timeline } from "./timeline_view.js";
import { World } from "./world.js";

const FIRST_LOOK_S = 1;
const TONES = [["bad", "unhealthy"], ["busy", "pending or slow"], ["good", "running"], ["idle", "inactive"]];

/** The connection status. It is in the top bar, so that a longer message does not shift the layout. */
function Connection({ connection: { state, since, reason } }) {
  if (state === "lost") {
    return html`<p class="connection lost" role="alert" title=${clean(reason)}>
      <span>Connection lost at ${timeOfDay(since)}<span class="more">. Showing the last known state</span></span></p>`;
  }
  return html`<p class=${`connection ${state}`}>${{ live: "Live", refused: "No access", connecting: "Connecting" }[state]}</p>`;
}

function Selection({ rows, change }) {
  const outcome = outcomes.get("many");
  if (!rows.length && !outcome) return null;
  return html`<div class="selection" role="region" aria-label="Selected workers">
    ${rows.length > 0 && html`<b>${counted(rows.length, "worker")}</b>
      ${Object.entries(VERBS).map(([verb, { label }]) => html`<button key=${verb} class=${verb === "kill" ? "danger" : ""}
        onClick=${() => confirmAndSend(verb, rows)}>${label}</button>`)}
      <button class="quiet" onClick=${() => change({ selected: new Set() })}>Clear</button>`}
    ${outcome && html`<span role="status" class=${`outcome ${outcome.state}`}>${outcome.text}</span>`}
    ${outcome?.state === "refused" && html`<button class="quiet" onClick=${() => forget("many")}>Dismiss</button>`}
  </div>`;
}

function Empty() {
  const line = `python -m procguard.worker_launcher --worker-id worker1 --manager-url ${location.origin} --command "python train.py"`;
  return html`<div class="nothing">
    ${store.hasGuard
      ? html`<p>Add workers under <code>workers</code> in the configuration file and run <code>procguard reload</code>, or start one on any machine:</p><pre tabindex="0">${line}</pre>`
      : html`<p>No replica has connected to this lighthouse. In each trainer's environment, set <code>PROCGUARD_LIGHTHOUSE</code>.</p>`}
  </div>`;
}

class App extends Component {
  state = { filter: "", tone: "", sort: "trouble", direction: 1, selected: new Set(), current: null, opened: opened() };
  entries = [];
  entriesOf = null;
  headline = new DebouncedHeadline(() => this.forceUpdate());

  componentDidMount() {
    onChange(() => {
      this.forceUpdate();
      if (this.events !== store.events) {
        this.events = store.events;
        drawHistories();
      }
    });
    addEventListener("hashchange", () => this.setState({ opened: opened() }));
    document.addEventListener("keydown", this.onKey);
  }

  componentDidUpdate(_, before) {
    if (this.state.opened === before.opened) return;
    if (this.state.opened) document.getElementById("panel-title")?.focus({ preventScroll: true });
    else document.querySelector('.open-row[tabindex="0"]')?.focus({ preventScroll: true });
  }

  /** Rebuild the timeline if the events, failures or incidents have changed. */
  updateEntries() {
    const { events, failures, incidents, accounted, rows } = store;
    const made = this.entriesOf;
    if (made?.events === events && made.failures === failures && made.incidents === incidents && made.accounted === accounted) return;
    this.entriesOf = { events, failures, incidents, accounted };
    this.entries = timelineOf(events, failures, incidents, rows, accounted);
  }

  change = (part) => this.setState(part);

  open = (key) => {
    history.replaceState(null, "", key ? `#${encodeURIComponent(key)}` : location.pathname + location.search);
    this.setState({ opened: key });
  };

  close = () => this.open(null);

  onKey = (event) => {
    const isTyping = event.target.matches("input[type=search], dialog *");
    if (event.ctrlKey || event.metaKey || event.altKey || document.querySelector("dialog[open]")) return;
    if (event.key === "Escape") {
      if (isTyping) event.target.blur();
      else if (this.state.opened) this.close();
      else this.setState({ selected: new Set() });
    } else if (isTyping) return;
    else if (event.key === "/") this.search?.focus();
    else if (event.key === "?") showKeys();
    else if ("jk".includes(event.key) && !event.target.closest("tbody")) document.querySelector('.open-row[tabindex="0"]')?.focus();
    else return;
    event.preventDefault();
  };

  panel(rows) {
    const { opened: key } = this.state;
    if (!key) return null;
    const props = { key, open: this.open, close: this.close };
    const failures = this.entries.filter((entry) => entry.kind === "failure");
    const row = rows.get(key);
    if (row) return html`<${RowPanel} ...${props} row=${row} failures=${failures.filter((entry) => isOf(entry, row))} />`;
    const entry = this.entries.find((one) => one.key === key);
    if (!entry) return null;
    const earlier = failures.filter((one) => one.name === entry.name && one.at < entry.at);
    const its = [...rows.values()].find((one) => isOf(entry, one));
    return html`<${FailurePanel} ...${props} entry=${entry} row=${its} failures=${earlier} />`;
  }

  render(_, view) {
    const { rows, connection, guard, hasGuard, jobs, worlds, lighthouse } = store;
    this.updateEntries();
    const all = [...rows.values()];
    const isWhole = lighthouse || now() - connection.since > FIRST_LOOK_S; // wait briefly for the lighthouse, so that both sources appear together
    const isKnown = connection.state !== "connecting" && isWhole;
    const sentence = isKnown ? this.headline.of(sentenceOf(store, all)) : { tone: "idle", parts: ["Connecting"] };
    const counts = Object.fromEntries(TONES.map(([tone]) => [tone, all.filter((row) => row.tone === tone).length]));
    const selected = all.filter((row) => view.selected.has(row.key));
    const panel = this.panel(rows);
    const last = this.entries.find((entry) => entry.kind === "failure");
    updateTab(connection.state === "live" ? sentence.tone : "idle", problemOf(jobs, counts.bad, worlds), connection.state);
    return html`<div class=${`page${connection.state === "lost" ? " stale" : ""}`}>
      <header class="top">
        <span class="brand"><img src="static/icons/good.svg" alt="" width="18" height="18" />ProcGuard</span>
        <span class="place" title=${clean(guard?.config)}>${clean(guard?.config?.split("/").at(-1))}</span>
        <${Connection} connection=${connection} />
        <button class="quiet help" onClick=${showKeys} title="Keyboard shortcuts" aria-label="Keyboard shortcuts">?</button>
      </header>
      <main>
        ${connection.state === "refused" && html`<p class="banner" role="alert"><b>Access denied.</b> ${clean(connection.reason)}</p>`}
        ${guard?.warnings?.map((warning) => html`<p class="banner" role="alert"><b>Warning:</b> ${clean(warning)}</p>`)}
        <${Summary} rows=${all} sentence=${sentence} last=${last} open=${this.open} />
        ${worlds.map((account) => html`<${World} key=${account.job_id} account=${account} />`)}
        <${JobCharts} jobs=${jobs} />
        ${isKnown && all.length > 0 ? html`<section class="table" aria-label="Workers and replicas">
          <div class="tools">
            <input type="search" placeholder="Filter" aria-label="Filter by name, state, host or reason" ref=${(input) => (this.search = input)}
              value=${view.filter} onInput=${(event) => this.change({ filter: event.target.value })} />
            <div class="choice" role="group" aria-label="Show">
              <button aria-pressed=${view.tone ? "false" : "true"} onClick=${() => this.change({ tone: "" })}>All ${count(all.length)}</button>
              ${TONES.filter(([tone]) => counts[tone] || view.tone === tone).map(([tone, words]) => html`<button key=${tone}
                aria-pressed=${view.tone === tone ? "true" : "false"} onClick=${() => this.change({ tone: view.tone === tone ? "" : tone })}>
                <span class=${`dot ${tone}`}></span>${count(counts[tone])} ${words}</button>`)}
            </div>
            <${Selection} rows=${selected} change=${this.change} />
          </div>
          <${Table} rows=${rows} view=${view} change=${this.change} open=${this.open} opened=${view.opened} hasActions=${Boolean(hasGuard && all.some((row) => row.id))} />
        </section>` : isKnown && connection.state !== "refused" && !worlds.length && html`<${Empty} />`}
      </main>
      ${panel && html`<section class="panel" aria-labelledby="panel-title">${panel}</section>`}
      <aside class="side">
        <${Timeline} entries=${this.entries} opened=${view.opened} open=${this.open} hasGuard=${hasGuard} />
      </aside>
    </div>`;
  }
}

/** Whether a timeline entry belongs to this row, by worker name or by replica ID. */
function isOf(entry, { name: rowName, rank }) {
  const [name, incident] = [entry.name, entry.incident ?? entry.accounted];
  return name === rowName || (incident && incident.replica_id === rank?.member.replica_id && incident.job === rank.job);
}

/** The key of the open side panel, which is stored in the URL fragment. */
const opened = () => decodeURIComponent(location.hash.slice(1)) || null;

/** Show the status in the browser tab's title and icon. */
function updateTab(tone, problem, connection) {
  const state = connection === "lost" ? "not live" : problem;
  const title = state ? `${state} · ProcGuard` : "ProcGuard";
  if (document.title !== title) document.title = title;
  const icon = document.querySelector("link[rel=icon]");
  const file = `static/icons/${tone}.svg`;
  if (icon.getAttribute("href") !== file) icon.setAttribute("href", file);
}

render(html`<${App} />`, document.getElementById("app"));
startFollowing();
