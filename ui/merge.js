// @ts-check
// Line-based comparison and three-way merge.

import { isJson, jsonLines } from './json.js';

/** Limits the time and memory of one comparison. It is enough for about 4,000 added or removed lines that occur in both texts. */
const MAX_STEPS = 1e7;

/**
 * @typedef {object} Hunk
 * @property {number} a The index of the first line in the old text.
 * @property {number} b The index of the first line in the new text.
 * @property {string[]} aLines
 * @property {string[]} bLines
 * @property {boolean} isExact If false, the comparison exceeded its limit, and the hunk can include unchanged lines.
 */

/** @param {string} text */
export const isOneLine = text => !text.trim().includes('\n');

/**
 * Returns the lines of a text and of its edits, for their diffs and their merge. An undefined text has no lines.
 * JSON that is stored on one line is formatted, unless that would hide an edit completely.
 * @param {(string | undefined)[]} texts
 */
export function linesOf(texts) {
  const present = texts.filter(text => text !== undefined);
  if (present.some(isOneLine) && present.every(isJson)) {
    const lines = texts.map(text => jsonLines(text ?? '').map(line => line.formatted));
    const hidesEdit = texts.some((text, at) => text !== texts[0] && sameLines(lines[at], lines[0]));
    if (!hidesEdit) return { lines, isFormatted: true };
  }
  return { lines: texts.map(text => text?.split('\n') ?? []), isFormatted: false };
}

/**
 * @param {string[]} a
 * @param {string[]} b
 */
const sameLines = (a, b) => a.length === b.length && a.every((line, at) => line === b[at]);

/**
 * Returns the hunks that turn `a` into `b`.
 * @param {string[]} a
 * @param {string[]} b
 */
export function hunks(a, b) {
  let head = 0;
  while (head < a.length && head < b.length && a[head] === b[head]) head++;
  let [aEnd, bEnd] = [a.length, b.length];
  while (aEnd > head && bEnd > head && a[aEnd - 1] === b[bEnd - 1]) [aEnd, bEnd] = [aEnd - 1, bEnd - 1];
  const [older, newer] = [a.slice(head, aEnd), b.slice(head, bEnd)];
  // A line that only one text has needs no search, so a rewritten text is cheap.
  const [aShared, bShared] = [sharedIndexes(older, newer), sharedIndexes(newer, older)];
  const pairs = commonLines(aShared.map(at => older[at]), bShared.map(at => newer[at]));
  const unchanged = (pairs ?? []).map(([x, y]) => [head + aShared[x], head + bShared[y]]);
  /** @type {Hunk[]} */
  const found = [];
  let [i, j] = [head, head];
  for (const [x, y] of [...unchanged, [aEnd, bEnd]]) {
    if (x > i || y > j) found.push({ a: i, b: j, aLines: a.slice(i, x), bLines: b.slice(j, y), isExact: pairs !== undefined });
    [i, j] = [x + 1, y + 1];
  }
  return found;
}

/**
 * Returns the indexes of the lines that also occur in `others`.
 * @param {string[]} lines
 * @param {string[]} others
 */
function sharedIndexes(lines, others) {
  const known = new Set(others);
  return [...lines.keys()].filter(at => known.has(lines[at]));
}

/**
 * Returns the index pairs of a longest common subsequence, or undefined above `MAX_STEPS`. The cost follows the number of changes
 * (Myers, “An O(ND) Difference Algorithm and Its Variations”).
 * @param {string[]} a
 * @param {string[]} b
 */
function commonLines(a, b) {
  /** @type {Int32Array[]} `reach[edits][removed]` is the furthest index in `a` after that many edits, of which `removed` remove a line. */
  const reach = [];
  for (let edits = 0, steps = 0; steps <= MAX_STEPS; edits++) {
    const row = new Int32Array(edits + 1);
    reach.push(row);
    for (let removed = 0; removed <= edits && steps <= MAX_STEPS; removed++) {
      const start = afterEdit(reach[edits - 1], removed);
      const shift = edits - 2 * removed;
      let x = start;
      while (x < a.length && x + shift < b.length && a[x] === b[x + shift]) x++;
      row[removed] = x;
      if (x >= a.length && x + shift >= b.length) return pairsOnPath(reach, removed);
      steps += 1 + x - start;
    }
  }
  return undefined;
}

/**
 * Returns the index in `a` after the better last edit: an added line keeps the index, and a removed line advances it.
 * @param {Int32Array | undefined} previous The row of `reach` before that edit.
 * @param {number} removed
 */
function afterEdit(previous, removed) {
  if (!previous) return 0;
  return Math.max(removed < previous.length ? previous[removed] : 0, removed > 0 ? previous[removed - 1] + 1 : 0);
}

/**
 * Follows the edits back from the end, and returns the pairs of equal lines between them.
 * @param {Int32Array[]} reach
 * @param {number} removed
 */
function pairsOnPath(reach, removed) {
  const pairs = [];
  for (let edits = reach.length - 1; edits >= 0; edits--) {
    const start = afterEdit(reach[edits - 1], removed);
    for (let x = reach[edits][removed] - 1; x >= start; x--) pairs.push([x, x + edits - 2 * removed]);
    if (start !== reach[edits - 1]?.[removed]) removed--;
  }
  return pairs.reverse();
}

/**
 * Merges two edits of `base`, with the lines that their diffs show. Returns the text, or the reason why there is none.
 * @param {string} base
 * @param {string} mine
 * @param {string} theirs
 * @returns {{text?: string, reason?: string}}
 */
export function merge(base, mine, theirs) {
  if (mine === theirs || mine === base) return { text: theirs };
  if (theirs === base) return { text: mine };
  const texts = [base, mine, theirs];
  const { lines, isFormatted } = linesOf(texts);
  // JSON stays on one line, with its own spacing, unless an edit has formatted it.
  const staysOnOneLine = isFormatted && texts.every(isOneLine);
  const stored = staysOnOneLine ? texts.map(text => jsonLines(text).map(line => line.stored)) : lines;
  const changes = [1, 2].flatMap(side => hunks(lines[0], lines[side]).map(hunk => ({ ...hunk, side }))).sort((x, y) => x.a - y.a);
  const merged = [];
  let at = 0;
  for (const [index, change] of changes.entries()) {
    const previous = changes[index - 1];
    if (previous && change.a <= at) {
      if (change.a === previous.a && sameLines(change.aLines, previous.aLines) && sameLines(change.bLines, previous.bLines)) continue;
      return { reason: change.isExact && previous.isExact ? 'they change the same or adjacent lines' : 'an edit has too many changes for a comparison' };
    }
    merged.push(stored[0].slice(at, change.a), stored[change.side].slice(change.b, change.b + change.bLines.length));
    at = change.a + change.aLines.length;
  }
  return { text: [...merged.flat(), ...stored[0].slice(at)].join(staysOnOneLine ? '' : '\n') };
}
