// Journeys with large diffs, merges and invisible characters.

import assert from 'node:assert/strict';

import { area, arrives, button, open, put, read, shows } from './helpers.mjs';

const numbers = length => Array.from({ length }, (_, at) => at);
const changedLines = locator => locator.locator('.gone, .added').allTextContents();

/** Stores the versions of a key, and opens its history. */
async function compare(page, member, key, ...versions) {
  for (const version of versions) await put(member, key, version);
  await open(page, member, `#/history/${key}`);
  await page.locator('.diff').waitFor();
}

export const diffs = {
  /** Two changes in a large value are two changes. An inexact diff reports that, and shows both sides. */
  async largeDiff({ page, cluster: { members: [member] } }) {
    const json = (first, last) => JSON.stringify({ first, items: numbers(450).map(id => ({ id, name: `n${id}`, on: true })), last });
    await compare(page, member, 'diffs/json', json(1, 1), json(2, 2));
    assert.deepEqual(await changedLines(page.locator('.diff')), ['−  "first": 1,', '+  "first": 2,', '−  "last": 1', '+  "last": 2']);
    await compare(page, member, 'diffs/reversed', numbers(5000).join('\n'), numbers(5000).reverse().join('\n'));
    for (const part of ['.diff', '.brief']) await shows(page.locator(part), 'Too many changes for an exact diff');
    await shows(page.locator('.diff'), '4,000 more added lines not shown');
    assert.deepEqual([await page.locator('.diff .gone').count(), await page.locator('.diff .added').count()], [1000, 1000]);
  },

  /** Edits that the view shows apart are merged, and JSON stays on one line. */
  async distantMerge({ page, cluster: { members: [member] } }) {
    const layouts = [(first, last) => `{"a": ${first}, "b": [0], "c": ${last}}\n`, (first, last) => [first, ...numbers(2500), last].join('\n')];
    for (const [at, text] of layouts.entries()) {
      const key = `diffs/merge-${at}`;
      await put(member, key, text(-1, -2));
      await open(page, member, `#/edit/${key}`);
      await button(page, 'Save over').waitFor();
      // Playwright types a long text slowly.
      await area(page).evaluate((input, value) => Object.assign(input, { value }).dispatchEvent(new Event('input')), text(-1, -4));
      await put(member, key, text(-3, -2));
      await button(page, 'Merge').click();
      await page.keyboard.press('Control+Enter');
      await arrives(page, /#\/value\//);
      assert.equal((await read(member, key)).value, text(-3, -4));
    }
  },

  /** Indentation, trailing spaces and control characters are visible, and each view calls the same bytes text. */
  async invisibleChanges({ page, cluster: { members: [member] } }) {
    await compare(page, member, 'diffs/spaces', '  c: 2\n\td: 3', 'c: 2 \n\td: 3\u00a0');
    assert.deepEqual(await changedLines(page.locator('.brief')), ['−   c: 2', '− ␉\td: 3', '+ c: 2␣', '+ ␉\td: 3\\u{a0}']);
    await compare(page, member, 'diffs/control/key', '', Uint8Array.of(0, 1, 8, 27));
    await shows(page.locator('.diff'), '␀␁␈␛');
    for (const [view, part] of [['value/diffs/control/key', 'pre.value'], ['folder/diffs/control/', '.contents']]) {
      await open(page, member, `#/${view}`);
      await shows(page.locator(part), '␀␁␈␛');
    }
  },
};
