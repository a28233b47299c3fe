// Seeded properties of ui/merge.js, without a browser.
//
//   node scripts/ui-test.d/diff-seeds.mjs [SEED]

import assert from 'node:assert/strict';

import { importUi, seeded } from './seeds.mjs';

const SEEDS = 2000;
const { hunks, merge } = await importUi('merge.js');

const range = length => Array.from({ length }, (_, at) => at);

/** Applies hunks, and checks their positions and their old lines. */
function apply(old, changes) {
  const parts = [];
  let [at, length] = [0, 0];
  for (const { a, b, aLines, bLines } of changes) {
    assert.ok(parts.length === 0 || a > at, 'two hunks touch');
    assert.deepEqual(aLines, old.slice(a, a + aLines.length));
    assert.equal(b, length + a - at);
    parts.push(old.slice(at, a), bLines);
    [at, length] = [a + aLines.length, b + bLines.length];
  }
  return [...parts.flat(), ...old.slice(at)];
}

/** Returns the length of a longest common subsequence, from the table of all pairs. */
function commonLength(a, b) {
  let row = Array(b.length + 1).fill(0);
  for (const line of a) {
    const next = [0];
    for (const [at, other] of b.entries()) next.push(line === other ? row[at] + 1 : Math.max(row[at + 1], next[at]));
    row = next;
  }
  return row.at(-1);
}

/** A diff turns the old lines into the new lines, and no diff is shorter. */
function checkDiff(pick) {
  const alphabet = range(pick([1, 2, 3, 8, 100])).map(String);
  const lines = most => range(pick(range(most + 1))).map(() => pick(alphabet));
  const old = lines(pick([3, 60]));
  const kept = Array(pick([0, 2, 10])).fill(false);
  const edited = [...old.flatMap(line => (pick([true, ...kept]) ? lines(2) : [line])), ...lines(1)];
  const changes = hunks(old, edited);
  assert.deepEqual(apply(old, changes), edited);
  assert.ok(changes.every(change => change.isExact));
  assert.equal(changes.flatMap(change => change.aLines).length, old.length - commonLength(old, edited));
}

/** A merge has the changes of both edits and the stored layout, or rejects edits of the same or adjacent lines. */
function checkMerge(pick) {
  const [open, separator, close] = pick([['{', ',', '}'], ['{ ', ', ', ' }\n'], ['{\r\n\t', ',\r\n\t', '\r\n}'], ['', '\n', '']]);
  const text = values => open + range(12).map(at => `"${at}":${values[at] ?? 0}`).join(separator) + close;
  const [mine, theirs] = [pick(range(12)), pick(range(12))];
  const theirValue = pick([1, 2]);
  const isConflict = Math.abs(mine - theirs) === 1 || (mine === theirs && theirValue !== 1);
  const expected = isConflict ? { reason: 'they change the same or adjacent lines' } : { text: text({ [mine]: 1, [theirs]: theirValue }) };
  assert.deepEqual(merge(text({}), text({ [mine]: 1 }), text({ [theirs]: theirValue })), expected);
}

/** The size of a text does not limit its diff. Above the limit of changes, the diff still applies, and both the diff and the merge report that. */
function checkSizes() {
  const long = range(200_000).map(at => String(at % 1000));
  const edited = long.with(1, '7').with(-2, '7');
  assert.deepEqual(hunks(long, edited).map(({ a, isExact }) => [a, isExact]), [[1, true], [199_998, true]]);
  const lines = range(5000).map(String);
  const changes = hunks(lines, lines.toReversed());
  assert.deepEqual([apply(lines, changes), changes.map(change => change.isExact)], [lines.toReversed(), [false]]);
  assert.match(merge(...[lines, lines.toReversed(), lines.with(9, '')].map(side => side.join('\n'))).reason, /too many changes/);
  const shared = ['a', 'b', 'c', 'd', 'e'].with(2, 'both');
  assert.equal(merge('a\nb\nc\nd\ne', shared.with(0, 'mine').join('\n'), shared.with(4, 'theirs').join('\n')).text, 'mine\nb\nboth\nd\ntheirs');
}

const seeds = process.argv[2] ? [Number(process.argv[2])] : range(SEEDS);
for (const seed of seeds) {
  try {
    const pick = seeded(seed);
    checkDiff(pick);
    checkMerge(pick);
  } catch (error) {
    console.log(`FAILED  node scripts/ui-test.d/diff-seeds.mjs ${seed}`);
    throw error;
  }
}
checkSizes();
console.log(`ok      the diff and the merge with ${seeds.length} seeds`);
