// Line-based diff and three-way merge.

import { h } from './dom.js';

/** Maximum number of compared line pairs. Above it, all lines between the common prefix and suffix count as replaced. */
const MAX_PAIRS = 4e6;

/**
 * Returns the hunks `{a, b, aLines, bLines}` that turn `a` into `b`. The fields `a` and `b` are line indexes.
 * @param {string[]} a
 * @param {string[]} b
 */
export function hunks(a, b) {
  let head = 0;
  while (head < a.length && head < b.length && a[head] === b[head]) head++;
  let tail = 0;
  while (tail < a.length - head && tail < b.length - head && a[a.length - 1 - tail] === b[b.length - 1 - tail]) tail++;
  const [n, m] = [a.length - head - tail, b.length - head - tail];
  if (n === 0 && m === 0) return [];
  if (n * m === 0 || n * m > MAX_PAIRS) return [{ a: head, b: head, aLines: a.slice(head, head + n), bLines: b.slice(head, head + m) }];
  const common = longestCommon(a, b, head, n, m);
  const found = [];
  let [i, j] = [0, 0];
  while (i < n || j < m) {
    const [fromA, fromB] = [i, j];
    while ((i < n || j < m) && !(i < n && j < m && a[head + i] === b[head + j])) {
      if (j === m || (i < n && common[(i + 1) * (m + 1) + j] >= common[i * (m + 1) + j + 1])) i++;
      else j++;
    }
    if (i > fromA || j > fromB) {
      found.push({ a: head + fromA, b: head + fromB, aLines: a.slice(head + fromA, head + i), bLines: b.slice(head + fromB, head + j) });
    }
    while (i < n && j < m && a[head + i] === b[head + j]) [i, j] = [i + 1, j + 1];
  }
  return found;
}

/** Returns a table with the length of the longest common subsequence for each pair of suffixes [i, j]. */
function longestCommon(a, b, head, n, m) {
  const common = new Uint32Array((n + 1) * (m + 1));
  for (let i = n - 1; i >= 0; i--) {
    for (let j = m - 1; j >= 0; j--) {
      const at = i * (m + 1) + j;
      common[at] = a[head + i] === b[head + j] ? common[at + m + 2] + 1 : Math.max(common[at + m + 1], common[at + 1]);
    }
  }
  return common;
}

const CONTEXT = 3;
const MAX_SHOWN = 2000;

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
  return h('div', { class: 'diff', tabindex: '0', role: 'group', 'aria-label': 'Difference' }, rows);
}

const MAX_BRIEF = 6;

/** Renders the first changed lines without context. */
export function briefDiff(before, after) {
  const lines = hunks(before.split('\n'), after.split('\n')).flatMap(({ aLines, bLines }) => [...aLines.map(line => ['−', line]), ...bLines.map(line => ['+', line])]);
  const rest = lines.length - MAX_BRIEF;
  return h('div', { class: 'brief mono' }, lines.slice(0, MAX_BRIEF).map(([sign, line]) => h('div', { class: { '+': 'added', '−': 'gone' }[sign] }, `${sign} ${line.trim().slice(0, 500)}`)),
    rest > 0 && h('div', { class: 'quiet' }, `… ${rest} more lines`), !lines.length && h('div', { class: 'quiet' }, 'unchanged'));
}

/** Merges two edits of `base`. Returns undefined if they overlap or are adjacent. */
export function merge(base, mine, theirs) {
  const lines = base.split('\n');
  const [ours, others] = [mine, theirs].map(text => hunks(lines, text.split('\n')));
  const all = [...ours, ...others].sort((x, y) => x.a - y.a);
  const merged = [];
  let at = 0;
  for (const [index, change] of all.entries()) {
    if (index > 0 && change.a <= at) return undefined;
    merged.push(...lines.slice(at, change.a), ...change.bLines);
    at = change.a + change.aLines.length;
  }
  return [...merged, ...lines.slice(at)].join('\n');
}
