// Display of line-based diffs.

import { shortened } from './bytes.js';
import { h } from './dom.js';
import { hunks } from './merge.js';

const CONTEXT = 3;
const MAX_SHOWN = 2000;

/** Returns the name of the line endings of a text, or undefined if it has one line. */
function lineEndings(text = '') {
  const [hasCrlf, hasLf] = [text.includes('\r\n'), /(?<!\r)\n/.test(text)];
  if (hasCrlf) return hasLf ? 'mixed' : 'CRLF';
  return hasLf ? 'LF' : undefined;
}

/** Names a change of the line endings, which the lines themselves do not show. */
function endingsNote(before, after) {
  const [older, newer] = [lineEndings(before), lineEndings(after)];
  return older && newer && older !== newer && h('div', { class: 'quiet' }, `Line endings change from ${older} to ${newer}.`);
}

/** Renders a diff with signs, so that it is readable without colour. `undefined` means that the key does not exist. */
export function showDiff(before, after) {
  const [a, b] = [before, after].map(text => (text === undefined ? [] : text.split('\n')));
  const changes = hunks(a, b);
  if (!changes.length) {
    return h('p', { class: 'quiet' }, 'No difference.');
  }
  const rows = [];
  const row = (sign, text) => rows.push(h('div', { class: { '+': 'added', '−': 'gone' }[sign] }, h('span', { class: 'sign' }, sign), text || ' '));
  let at = 0;
  for (const change of changes) {
    const from = Math.max(at, change.a - CONTEXT);
    if (from > at) rows.push(h('div', { class: 'quiet' }, `… ${from - at} unchanged`));
    for (const line of a.slice(from, change.a)) row(' ', line);
    for (const line of change.aLines) row('−', line);
    for (const line of change.bLines) row('+', line);
    at = change.a + change.aLines.length;
    const next = changes[changes.indexOf(change) + 1]?.a ?? a.length;
    const until = Math.min(at + CONTEXT, next);
    for (const line of a.slice(at, until)) row(' ', line);
    at = until;
  }
  if (at < a.length) rows.push(h('div', { class: 'quiet' }, `… ${a.length - at} unchanged`));
  const rest = rows.length - MAX_SHOWN;
  if (rest > 0) rows.splice(MAX_SHOWN, rest, h('div', { class: 'quiet' }, `… ${rest} more lines`));
  return h('div', { class: 'diff', tabindex: '0', role: 'group', 'aria-label': 'Difference' }, endingsNote(before, after), rows);
}

const MAX_BRIEF = 6;

/** Renders the first changed lines without context. */
export function briefDiff(before, after) {
  const lines = hunks(before.split('\n'), after.split('\n')).flatMap(({ aLines, bLines }) => [...aLines.map(line => ['−', line]), ...bLines.map(line => ['+', line])]);
  const rest = lines.length - MAX_BRIEF;
  return h('div', { class: 'brief mono' }, endingsNote(before, after), lines.slice(0, MAX_BRIEF).map(([sign, line]) => h('div', { class: { '+': 'added', '−': 'gone' }[sign] }, `${sign} ${shortened(line.trim(), 500)}`)),
    rest > 0 && h('div', { class: 'quiet' }, `… ${rest} more lines`), !lines.length && h('div', { class: 'quiet' }, 'unchanged'));
}
