// @ts-check
// Line-based comparison and three-way merge.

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

/**
 * Returns a table with the length of the longest common subsequence for each pair of suffixes [i, j].
 * @param {string[]} a
 * @param {string[]} b
 * @param {number} head
 * @param {number} n
 * @param {number} m
 */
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

/**
 * Merges two edits of `base`. Returns undefined if they overlap or are adjacent.
 * @param {string} base
 * @param {string} mine
 * @param {string} theirs
 */
export function merge(base, mine, theirs) {
  const lines = base.split('\n');
  const [ours, others] = [mine, theirs].map(text => hunks(lines, text.split('\n')));
  const all = [...ours, ...others].sort((x, y) => x.a - y.a);
  const merged = [];
  let at = 0;
  for (const [index, change] of all.entries()) {
    if (index > 0 && change.a <= at) return undefined;
    merged.push(lines.slice(at, change.a), change.bLines);
    at = change.a + change.aLines.length;
  }
  return [...merged.flat(), ...lines.slice(at)].join('\n');
}
