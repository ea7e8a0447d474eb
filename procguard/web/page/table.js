// The table of workers and replicas. A row is re-rendered only when its displayed values change.

import { Component, html } from "./vendor/htm-preact.js";
import { Age, now } from "./clock.js";
import { command, commandMany, forget, outcomes, VERBS } from "./commands.js";
import { askToConfirm } from "./dialogs.js";
import { count, counted, listed } from "./format.js";
import { differ, filtered, NOT_SHOWN, sorted, SORTS } from "./rows.js";
import { Beats, History, historyMinutes, VisibilityAware } from "./sparkline.js";

const ORDER_KEPT_MS = 2000; // limits reordering when the sort column changes constantly
const ROW_PROPS = ["outcome", "isOpen", "isSelected", "isCurrent", "columns"];
const FIGURES = ["step", "cpu", "memory", ...NOT_SHOWN];
const TAIL_CHARACTERS = 6;
const FAILURE_SHOWN_S = 600; // how long a restarted worker shows its last failure

const COLUMNS = [
  ["name", "Name"], ["state", "State"], ["host", "Host"], ["pid", "PID"], ["history", ""], ["beat", "Heartbeat"],
  ["step", "Step"], ["restarts", "Restarts"], ["cpu", "CPU"], ["memory", "Memory"],
];

/** Send a command, after confirmation for a kill or for a bulk stop or restart. */
export async function confirmAndSend(verb, rows) {
  const names = listed(rows.map((row) => row.name));
  const many = rows.length > 1;
  const label = `${VERBS[verb].label} ${many ? counted(rows.length, "worker") : names}`;
  const explanation = {
    kill: "SIGKILL terminates the process immediately, without saving. This counts as a failure and triggers recovery.",
    stop: "The workers remain stopped until you start them.",
    restart: "Each worker will be restarted.",
  }[verb];
  if ((verb === "kill" || (many && verb !== "start")) && !(await askToConfirm(`${label}?`, many ? `${names}. ${explanation}` : explanation, label, verb === "kill"))) {
    return;
  }
  if (many) await commandMany(verb, rows);
  else await command(verb, rows[0]);
}

/** A name that is truncated in the middle, because names often differ only at the end. */
function Name({ text, title = text }) {
  if (text.length <= TAIL_CHARACTERS * 2) return text;
  return html`<span class="long" title=${title}><span>${text.slice(0, -TAIL_CHARACTERS)}</span><span>${text.slice(-TAIL_CHARACTERS)}</span></span>`;
}

const withoutDomain = (host) => (/^[\d.]+$/.test(host) ? host : host.split(".")[0]);

class Row extends VisibilityAware {
  /** Outside the viewport, skip updates that change only metrics such as CPU usage. */
  shouldComponentUpdate(next) {
    const { props, drawn } = this;
    if (ROW_PROPS.some((name) => props[name] !== next[name])) return true;
    return next.row !== drawn && (this.isVisible || differ(next.row, drawn, FIGURES));
  }

  draw() {
    if (this.drawn !== this.props.row) this.forceUpdate();
  }

  render({ row, outcome, isOpen, isSelected, isCurrent, columns, hasActions }) {
    this.drawn = row;
    const cells = {
      history: () => html`<${History} row=${row} />`,
      beat: () => row.beats && html`<${Beats} id=${row.key} />`,
      step: () => count(row.step),
      host: () => html`<${Name} text=${withoutDomain(row.host)} title=${row.host} />`,
      pid: () => row.pid,
      restarts: () => row.restarts !== null && html`<span class=${row.restarts ? "" : "none"}>${row.restarts}</span>`,
      cpu: () => row.cpu !== null && `${row.cpu} %`,
      memory: () => row.memory,
    };
    return html`<tr role="row" data-key=${row.key} class=${`is-${row.tone}${isOpen ? " open" : ""}${isSelected ? " selected" : ""}`}>
      ${hasActions && html`<td role="cell" class="check">${row.id && html`
        <input type="checkbox" tabindex="-1" checked=${isSelected} aria-label=${`Select ${row.name}`} />`}</td>`}
      <th role="rowheader" class="name"><div class="names">
        <button class="open-row" tabindex=${isCurrent ? 0 : -1} aria-label=${row.name}><${Name} text=${row.name} /></button>
        ${row.replica && html`<span class="replica" title=${row.replica}>${row.replica}</span>`}
      </div></th>
      <td role="cell" class="state"><${State} row=${row} outcome=${outcome} /></td>
      ${columns.slice(2).map(([name]) => html`<td role="cell" class=${name} key=${name}>${cells[name]()}</td>`)}
      ${hasActions && html`<td role="cell" class="actions">${row.id && html`<${Actions} row=${row} />`}</td>`}
    </tr>`;
  }
}

/** A row's state with its age and reason, or the outcome of the last command. */
export function State({ row, outcome }) {
  return html`<div class="state-line"><span class=${`dot ${row.tone}`}></span><span class="word">${row.state}</span>
      ${row.since && html`<${Age} since=${row.since} />`}
      ${!outcome && !row.why && html`<span class="why">${row.phase}</span>`}</div>
    ${outcome
      ? html`<div class=${`outcome ${outcome.state}`} title=${outcome.text}>${outcome.text}</div>`
      : html`<${Why} row=${row} />`}`;
}

function Why({ row }) {
  if (row.next) return html`<div class="why" title=${row.why}>restarts in <${Age} until=${row.next} />: ${row.why}</div>`;
  if (row.why) return html`<div class="why" title=${row.why}>${row.why}</div>`;
  if (!row.failedAt || now() - row.failedAt > FAILURE_SHOWN_S) return null;
  return html`<div class="why" title=${row.failureText}>failed <${Age} since=${row.failedAt} /> ago: ${row.failureText}</div>`;
}

function Actions({ row }) {
  const verbs = row.up ? ["restart", "stop", "kill"] : ["start"];
  return verbs.map((verb) => html`<button key=${verb} class=${`icon ${verb}`} tabindex="-1" data-verb=${verb}
    title=${VERBS[verb].label} aria-label=${`${VERBS[verb].label} ${row.name}`}></button>`);
}

/**
 * Rows are laid out independently, so those outside the viewport cost nothing. ARIA roles restore table semantics.
 *
 * `rows` is a Map of all rows, and `view` is `{filter, tone, sort, direction, selected, current}`. `change(part)`
 * updates `view`, and `open(key)` opens a row in the side panel.
 */
export class Table extends Component {
  shown = [];
  order = null;
  isPointed = false;

  /** Filter and sort the rows. The order is kept briefly, and for as long as the pointer is over the table. */
  arrange({ rows, view }) {
    const all = [...rows.values()];
    const question = `${view.filter}|${view.tone}|${view.sort}|${view.direction}`;
    const isFresh =
      this.order?.question === question && this.order.keys.length === rows.size &&
      this.order.keys.every((key) => rows.has(key));
    if (!isFresh || (!this.isPointed && performance.now() - this.order.at > ORDER_KEPT_MS)) {
      const keys = sorted(all, view.sort, view.direction);
      this.order = { question, at: performance.now(), keys: keys.map((row) => row.key) };
    }
    return filtered(this.order.keys.map((key) => rows.get(key)).filter(Boolean), view.filter, view.tone);
  }

  columns(rows) {
    const has = (test) => rows.some(test);
    const wanted = {
      history: has((row) => row.id), beat: has((row) => row.beats), step: has((row) => row.step !== null),
      host: has((row) => row.host), restarts: has((row) => row.id), cpu: has((row) => row.cpu !== null),
      memory: has((row) => row.memory),
    };
    const columns = COLUMNS.filter(([name]) => wanted[name] !== false);
    const same = this.shownColumns?.length === columns.length && columns.every((one, i) => one === this.shownColumns[i]);
    return same ? this.shownColumns : (this.shownColumns = columns);
  }

  onClick = (event) => {
    const row = this.props.rows.get(event.target.closest("tr")?.dataset.key);
    if (!row) return;
    const verb = event.target.dataset.verb;
    if (verb) confirmAndSend(verb, [row]);
    else if (event.target.closest(".check")) this.select(row, event);
    else if (!getSelection().toString() || event.target.closest("button")) {
      forget(row.key);
      this.props.change({ current: row.key });
      this.props.open(this.props.opened === row.key ? null : row.key);
    }
  };

  select(row, event) {
    const selected = new Set(this.props.view.selected);
    const keys = this.shown.filter((one) => one.id).map((one) => one.key);
    const [from, to] = [keys.indexOf(this.lastSelected), keys.indexOf(row.key)].sort((a, b) => a - b);
    const range = event.shiftKey && from >= 0 ? keys.slice(from, to + 1) : [row.key];
    const isOn = !selected.has(row.key);
    for (const key of range) isOn ? selected.add(key) : selected.delete(key);
    this.lastSelected = row.key;
    this.props.change({ selected });
  }

  onKey = (event) => {
    if (event.ctrlKey || event.metaKey || event.altKey || !event.target.closest("tbody")) return;
    const row = this.props.rows.get(event.target.closest("tr").dataset.key);
    const at = this.shown.indexOf(row);
    const moves = { ArrowDown: 1, j: 1, ArrowUp: -1, k: -1, PageDown: 15, PageUp: -15, Home: -1e9, End: 1e9 };
    const verbs = { r: "restart", s: row.up ? "stop" : "start", K: "kill" };
    if (event.key in moves) this.focus(Math.max(0, Math.min(this.shown.length - 1, at + moves[event.key])));
    else if (event.key.toLowerCase() === "x" && row.id) this.select(row, event);
    else if (verbs[event.key] && row.id) confirmAndSend(verbs[event.key], [row]);
    else return;
    event.preventDefault();
  };

  focus(at) {
    this.body?.querySelectorAll(".open-row")[at]?.focus();
  }

  onFocus = (event) => {
    const key = event.target.closest("tr")?.dataset.key;
    if (key && key !== this.props.view.current) this.props.change({ current: key });
  };

  render({ rows, view, change, opened, hasActions }) {
    const shown = (this.shown = this.arrange(this.props));
    const columns = this.columns([...rows.values()]);
    const current = shown.some((row) => row.key === view.current) ? view.current : shown[0]?.key;
    const selectable = shown.filter((row) => row.id);
    const isAll = selectable.length > 0 && selectable.every((row) => view.selected.has(row.key));
    const selectAll = () => change({ selected: new Set(isAll ? [] : selectable.map((row) => row.key)) });
    const sortBy = (name) => { // cycles through both directions and the default order
      const first = SORTS[name].first ?? 1;
      if (view.sort !== name) change({ sort: name, direction: first });
      else if (view.direction === first) change({ direction: -first });
      else change({ sort: "trouble", direction: 1 });
    };
    return html`<div class="frame"><table role="table" class=${`rows${hasActions ? " with-actions" : ""}`} onClick=${this.onClick} onKeyDown=${this.onKey} onfocusin=${this.onFocus}
      onPointerEnter=${() => (this.isPointed = true)} onPointerLeave=${() => (this.isPointed = false)}>
      <thead role="rowgroup"><tr role="row">
        ${hasActions && html`<td role="cell" class="check"><input type="checkbox" checked=${isAll} onClick=${selectAll}
          aria-label="Select all visible workers" /></td>`}
        ${columns.map(([name, title]) => html`<th key=${name} role="columnheader" class=${name} aria-sort=${
          view.sort === name ? (view.direction === 1 ? "ascending" : "descending") : undefined
        }>${SORTS[name] ? html`<button onClick=${() => sortBy(name)}>${title}</button>` : title || `Last ${historyMinutes()} min`}</th>`)}
        ${hasActions && html`<td role="cell" class="actions"></td>`}
      </tr></thead>
      <tbody role="rowgroup" ref=${(body) => (this.body = body)}>
        ${shown.map((row) => html`<${Row} key=${row.key} row=${row} columns=${columns} hasActions=${hasActions}
          outcome=${outcomes.get(row.key)} isOpen=${opened === row.key} isSelected=${view.selected.has(row.key)}
          isCurrent=${current === row.key} />`)}
        ${!shown.length && html`<tr role="row" class="none"><td role="cell">No workers match this filter</td></tr>`}
      </tbody>
    </table></div>`;
  }
}
