// Parses terminal output into lines of styled text.
//
// Colors and text styles (SGR) are kept. All other escape sequences and control characters are dropped. A carriage
// return restarts the line, as progress bars expect.

export const LINE_CHARACTERS_MAX = 10_000;
const TAIL_MAX = 256; // a longer unterminated escape sequence is treated as invalid

const ESCAPE = /\x1b(?:\[([0-?]*)[ -/]*([@-~])|[\]PX^_][^\x07\x1b]*(?:\x07|\x1b\\)|[ -/]+[0-~]|[0-OQ-WYZ\\`-~])/y;
const PLAIN = /[^\x1b\r\n]+/y;
const CONTROL = /[\u0000-\u0008\u000b-\u001f\u007f-\u009f\u200e\u200f\u202a-\u202e\u2066-\u2069]/g;
const CUBE = [0, 95, 135, 175, 215, 255];

/** An incremental parser: call `feed` with each chunk. A line is a list of `[text, style]`, and style may be null. */
export class TerminalText {
  constructor() {
    this.style = null;
    this.line = [];
    this.length = 0;
    this.rest = "";
    this.returned = false;
  }

  /** Returns `[complete lines, current partial line]`. */
  feed(part) {
    const text = this.rest + part;
    const done = [];
    this.rest = "";
    let at = 0;
    while (at < text.length) {
      const character = text[at];
      if (character === "\n") {
        done.push(this.line);
        this.begin();
        at += 1;
      } else if (character === "\r") {
        this.returned = true;
        at += 1;
      } else if (character === "\x1b") {
        ESCAPE.lastIndex = at;
        const found = ESCAPE.exec(text);
        if (found) {
          if (found[2] === "m") this.style = restyled(this.style, found[1]);
          at = ESCAPE.lastIndex;
        } else if (text.length - at < TAIL_MAX) {
          this.rest = text.slice(at);
          break;
        } else at += 1;
      } else {
        PLAIN.lastIndex = at;
        const plain = PLAIN.exec(text)[0];
        this.write(plain.replace(CONTROL, ""));
        at += plain.length;
      }
    }
    return [done, this.line];
  }

  begin() {
    this.line = [];
    this.length = 0;
    this.returned = false;
  }

  write(text) {
    if (!text) return;
    if (this.returned) this.begin();
    const room = LINE_CHARACTERS_MAX - this.length;
    if (room <= 0) return;
    this.line.push([text.length > room ? `${text.slice(0, room)}…` : text, this.style]);
    this.length += text.length;
  }
}

/** Parse a complete text into lines. */
export function linesOf(text) {
  const [done, last] = new TerminalText().feed(text);
  return last.length ? [...done, last] : done;
}

function restyled(style, parameters) {
  const codes = parameters.split(/[;:]/).map(Number);
  let next = { ...style };
  for (let i = 0; i < codes.length; i += 1) {
    const code = codes[i];
    if (code === 0) next = {};
    else if (code === 1) next.bold = true;
    else if (code === 2) next.dim = true;
    else if (code === 3) next.italic = true;
    else if (code === 4) next.underline = true;
    else if (code === 7) next.inverse = true;
    else if (code === 22) next.bold = next.dim = false;
    else if (code === 23) next.italic = false;
    else if (code === 24) next.underline = false;
    else if (code === 27) next.inverse = false;
    else if (code >= 30 && code <= 37) next.color = code - 30;
    else if (code >= 90 && code <= 97) next.color = code - 82;
    else if (code === 39) next.color = null;
    else if (code >= 40 && code <= 47) next.background = code - 40;
    else if (code >= 100 && code <= 107) next.background = code - 92;
    else if (code === 49) next.background = null;
    else if (code === 38 || code === 48) {
      const [color, used] = longColor(codes, i + 1);
      next[code === 38 ? "color" : "background"] = color;
      i += used;
    }
  }
  return Object.values(next).some((value) => value || value === 0) ? next : null;
}

/** Parse `5;N` (256 colors) or `2;R;G;B`. Returns a palette index (0 to 15) or CSS color, and the codes consumed. */
function longColor(codes, at) {
  if (codes[at] === 2) return [rgb(codes.slice(at + 1, at + 4)), 4];
  const number = codes[at + 1] & 255;
  if (number < 16) return [number, 2];
  if (number > 231) return [rgb(Array(3).fill(8 + 10 * (number - 232))), 2];
  const cube = number - 16;
  return [rgb([CUBE[Math.floor(cube / 36)], CUBE[Math.floor(cube / 6) % 6], CUBE[cube % 6]]), 2];
}

function rgb(parts) {
  return `rgb(${parts.map((part) => (part || 0) & 255).join(" ")})`;
}
