// Display of line-based diffs.

import { number, plural, shortened, visibleLine } from './bytes.js';
import { h } from './dom.js';
import { hunks, isOneLine, linesOf } from './merge.js';

const CONTEXT = 3;
const MAX_SHOWN = 2000;
const MAX_BRIEF = 6;
const CLASSES = { '+': 'added', '−': 'gone' };

const note = text => h('div', { class: 'quiet' }, text);

/** Returns the name of the line endings of a text, or undefined if it has one line. */
function lineEndings(text = '') {
  const [hasCrlf, hasLf] = [text.includes('\r\n'), /(?<!\r)\n/.test(text)];
  if (hasCrlf) return hasLf ? 'mixed' : 'CRLF';
  return hasLf ? 'LF' : undefined;
}

/** Returns the old lines, the hunks, and notes on the facts that the lines do not show. */
function compare(before, after, other) {
  const { lines: [a, b], isFormatted } = linesOf([before, after, other]);
  const changes = hunks(a, b);
  const [older, newer] = [lineEndings(before), lineEndings(after)];
  const notes = [
    older && newer && older !== newer && note(`Line endings change from ${older} to ${newer}.`),
    isFormatted && before && after && isOneLine(before) !== isOneLine(after) && note(`The JSON also changes to ${isOneLine(after) ? 'one line' : 'several lines'}.`),
    changes.some(change => !change.isExact) && h('div', { class: 'error' }, 'Too many changes for an exact diff. Unchanged lines can appear as removed and added.'),
  ];
  return { a, changes, notes };
}

/**
 * Renders about `most` lines of a diff with `line(sign, text)`, and names the omitted lines.
 * @param {string[]} a
 * @param {import('./merge.js').Hunk[]} changes
 * @param {{most: number, context: number, line: (sign: string, text: string) => Node}} options
 */
function render(a, changes, { most, context, line }) {
  const rows = [];
  let isCut = false;
  const add = (sign, lines) => rows.push(...lines.map(text => line(sign, visibleLine(text))));
  const skip = count => context > 0 && count > 0 && rows.push(note(`… ${number(count)} unchanged`));
  function omit(text) {
    isCut = true;
    rows.push(note(`… ${text} not shown`));
  }
  let at = 0;
  for (const [index, { a: start, aLines, bLines }] of changes.entries()) {
    if (rows.length >= most) {
      omit(plural(changes.slice(index).reduce((sum, rest) => sum + rest.aLines.length + rest.bLines.length, 0), 'more changed line'));
      return { rows, isCut };
    }
    const free = most - rows.length;
    const from = Math.max(at, start - context);
    skip(from - at);
    add(' ', a.slice(from, start));
    // Many removed lines must not displace all added lines.
    for (const [sign, word, lines, others] of /** @type {const} */ ([['−', 'removed', aLines, bLines], ['+', 'added', bLines, aLines]])) {
      const shown = Math.max(Math.ceil(free / 2), free - others.length);
      add(sign, lines.slice(0, shown));
      if (lines.length > shown) omit(plural(lines.length - shown, `more ${word} line`));
    }
    const end = start + aLines.length;
    at = Math.min(end + context, changes[index + 1]?.a ?? a.length);
    add(' ', a.slice(end, at));
  }
  skip(a.length - at);
  return { rows, isCut };
}

/**
 * Renders a diff with signs, so that it is readable without colour. An undefined text means that the key does not exist.
 * @param {string | undefined} before
 * @param {string | undefined} after
 * @param {{other?: string, most?: number, more?: Node}} [options] `other` is the second edit of a merge. `more` follows a diff that exceeds `most` lines.
 */
export function showDiff(before, after, { other, most = MAX_SHOWN, more } = {}) {
  const { a, changes, notes } = compare(before, after, other);
  if (!changes.length) return h('p', { class: 'quiet' }, 'No difference.');
  const line = (sign, text) => h('div', { class: CLASSES[sign] }, h('span', { class: 'sign' }, sign), text || ' ');
  const { rows, isCut } = render(a, changes, { most, context: CONTEXT, line });
  return [h('div', { class: 'diff', tabindex: '0', role: 'group', 'aria-label': 'Difference' }, notes, rows), isCut && more];
}

/** Renders the first changed lines without context. */
export function briefDiff(before, after) {
  const { a, changes, notes } = compare(before, after);
  const line = (sign, text) => h('div', { class: CLASSES[sign] }, `${sign} ${shortened(text, 500)}`);
  return h('div', { class: 'brief mono' }, notes, changes.length ? render(a, changes, { most: MAX_BRIEF, context: 0, line }).rows : note('unchanged'));
}
