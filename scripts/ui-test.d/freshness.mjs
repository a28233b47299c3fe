// Journeys in which old, unknown or partial data could pass as current.

import assert from 'node:assert/strict';

import { area, arrives, button, grant, hold, load, logIn, open, PASSWORD, put, send, shows, STABLE_LEADER, startWithUsers, tree } from './helpers.mjs';
import { until } from './members.mjs';

/**
 * @param {any} page
 * @param {number} id
 */
const memberRow = (page, id) => page.getByRole('row').filter({ has: page.getByRole('rowheader', { name: `node${id}` }) });

/**
 * @param {any} page
 * @param {string} text
 */
async function search(page, text) {
  await page.getByRole('searchbox').fill(text);
  await page.keyboard.press('Enter');
}

export const freshness = {
  /** The same search runs again, and the button Back returns to a search in values. */
  async repeatedSearch({ page, alone }) {
    const member = await alone();
    await put(member, 'live/a', '');
    await open(page, member, '');
    await search(page, 'live/');
    await shows(page, 'Searched all 1 keys, 1 found');
    await put(member, 'live/b', '');
    await put(member, 'other', 'see live/a');
    await search(page, 'live/');
    await shows(page, 'Searched all 3 keys, 2 found');
    await page.getByLabel('Include values').check();
    await page.getByRole('main').getByRole('link', { name: 'other' }).click();
    await arrives(page, /#\/value\/other/);
    await page.goBack();
    await shows(page, 'Searched all 3 keys, 3 found');
  },

  /** A double click loads older changes once. */
  async doubleClick({ page, alone }) {
    const member = await alone();
    for (let version = 0; version < 40; version++) await put(member, 'app/key', String(version));
    for (const [view, name, rows] of [['history/app/key', 'Older versions', '.versions > li:not(.who)'], ['folder/app/', 'Changes before', '.changes > li']]) {
      const requests = [];
      page.on('request', request => request.url().includes('&before=') && requests.push(request));
      const older = await hold(page, /&before=/);
      await open(page, member, `#/${view}`);
      await button(page, name).dblclick();
      await older.requested();
      older.release();
      await button(page, name).waitFor({ state: 'detached' });
      assert.deepEqual([requests.length, await page.locator(rows).count()], [1, 40], view);
    }
  },

  /** A full tree loses no folder, and fills its open folders when rows become available. */
  async fullTree({ page, alone }) {
    const member = await alone();
    await load(member, 'large/', 2100, '');
    for (const key of ['small/key', 'z/key']) await put(member, key, '');
    const folder = name => tree(page).getByRole('button', { name, exact: true });
    const rows = page.locator('.tree li');
    await open(page, member, '');
    await folder('large/').click();
    for (let count = 203; count < 2000; count += 200) {
      await until(`${count} rows`, async () => await rows.count() === count);
      await button(page, 'Show 200 more').click();
    }
    await shows(page, '2,000 rows are shown');
    await folder('small/').click();
    await put(member, 'new/key', '');
    await folder('new/').waitFor();
    await folder('large/').click();
    await folder('z/').waitFor();
    await tree(page).getByRole('link', { name: 'key', exact: true }).waitFor();
    assert.equal(await page.getByText('rows are shown').count(), 0);
  },

  /** The tree selects a new key in a new folder, and a key after its first page. */
  async revealedKeys({ page, alone }) {
    const member = await alone();
    await load(member, 'many/', 300, '');
    const selected = name => tree(page).locator('[aria-current]', { hasText: name }).waitFor();
    await open(page, member, '#/new/fresh/deep/name');
    await area(page).fill('value');
    await button(page, 'Save as a new key').click();
    await selected('name');
    await open(page, member, '#/value/many/99');
    await selected('99');
    await open(page, member, '#/value/many/999');
    await shows(page, 'The key does not exist');
    assert.equal(await tree(page).getByRole('link', { name: '999' }).count(), 0);
  },

  /** A new leader does not know the position of a crashed member. */
  async unknownLag({ page, ownCluster }) {
    const cluster = await ownCluster();
    const leader = await cluster.leader();
    const member = cluster.members.find(other => other !== leader);
    await open(page, member, '#/cluster');
    await shows(page, 'Tolerates 1 failure');
    for (let at = 0; at < 100; at++) await put(leader, 'key', '');
    await leader.kill();
    await page.locator('.verdict', { hasText: 'Tolerates no further failure' }).waitFor();
    assert.equal(await memberRow(page, leader.id).locator('[data-lag]').textContent(), '–');
    // The chart adopts the samples of the new leader.
    let lag;
    await until('a sample of the new leader', async () => {
      for (const { id, url } of cluster.members.filter(other => other !== leader)) {
        const { samples } = await (await send(`${url}/status?samples=true`)).json();
        lag ??= samples.findLast(sample => sample.leader === id)?.lag;
      }
      return Number.isInteger(lag);
    });
    assert.ok(lag < 100, `${lag} entries`);
  },

  /** Without its member, the page knows no member's health. */
  async removedOwnMember({ page, ownCluster }) {
    const cluster = await ownCluster(STABLE_LEADER);
    const leader = await cluster.leader();
    const member = cluster.members.find(other => other !== leader);
    await open(page, member, '#/cluster');
    await button(page, `Remove… node${member.id}`).click();
    await shows(page.getByRole('dialog'), 'stops working after the removal');
    await page.getByRole('dialog').getByRole('textbox').fill(`node${member.id}`);
    await button(page.getByRole('dialog'), 'Remove').click();
    await until('the exit', () => member.process.exitCode !== null, 60000);
    await shows(page, 'Fault tolerance unknown');
    assert.doesNotMatch(await page.getByRole('main').textContent(), /healthy|reachable|is the leader|\d entr/);
  },

  /** Any error of a poll removes the verdict. A value that cannot be reloaded is marked. */
  async failedRefresh({ page, alone }) {
    const member = await alone();
    await put(member, 'key', 'old');
    await open(page, member, '#/value/key');
    await shows(page, 'old');
    await page.route('**/v1/kv/key?*', route => route.abort());
    await put(member, 'key', 'new');
    await shows(page, 'This view may be outdated');
    await open(page, member, '#/cluster');
    await shows(page, 'Tolerates no failure');
    await page.route('**/status*', route => route.fulfill({ status: 403 }));
    await shows(page, 'Fault tolerance unknown');
  },

  /** A folder that cannot be reloaded is marked, and recovers. */
  async failedTreeRefresh({ page, alone }) {
    const member = await alone();
    await put(member, 'first', '');
    await open(page, member, '#/keys');
    await tree(page).getByRole('link', { name: 'first' }).waitFor();
    await page.route(/\/v1\/kv\?prefix=&delimiter/, route => route.fulfill({ status: 403, json: { code: 'forbidden', detail: 'injected' } }));
    await put(member, 'second', '');
    await shows(tree(page), 'may be outdated');
    await page.unrouteAll();
    await tree(page).getByRole('link', { name: 'second' }).waitFor();
  },

  /** The list of members has no revision, so its local read must not report the revision 0. */
  async staleRevision({ page, alone }) {
    const member = await alone();
    await put(member, 'key', '');
    await page.route(/\/members\?timeout/, route => route.fulfill({ status: 504, json: { code: 'timeout', detail: 'injected' } }));
    await open(page, member, '#/cluster');
    const banner = page.locator('.banner', { hasText: 'Possibly stale' });
    await banner.waitFor();
    assert.match(await banner.textContent(), /showing revision 2 /);
  },

  /** A user with several prefixes can select each for its usage, and gets no link to the list of leases. */
  async severalPrefixes({ page, alone }) {
    const { member, auth, root, as } = await startWithUsers(alone);
    const prefixes = ['a/', 'b/', 'c/'];
    await auth('PUT', '/roles/app', { permissions: prefixes.map(prefix => ({ access: 'read', prefix })) });
    await auth('PUT', '/users/bob', { roles: ['app'], password: PASSWORD });
    await as(root, 'PUT', '/c/key?ttl=1h', '');
    await open(page, member, '#/usage');
    await logIn(page, 'bob');
    const main = page.getByRole('main');
    await main.getByRole('link', { name: 'c/' }).click();
    await shows(main, '1 key,');
    await open(page, member, '#/value/c/key');
    await main.getByRole('link', { name: 'lease' }).click();
    await main.getByRole('link', { name: 'c/key' }).waitFor();
    assert.equal(await page.getByText('All leases').count(), 0);
  },

  /** The countdown of a renewed lease never shows that it has expired. On a phone, its button is inside the window. */
  async renewedLease({ page, alone }) {
    const member = await alone();
    const id = await grant(member);
    let reads = 0;
    await page.route(`**/v1/leases/${id}?*`, async route => {
      const response = await route.fetch();
      reads++;
      await route.fulfill({ response, json: { ...await response.json(), remaining: 2 } });
    });
    await page.setViewportSize({ width: 320, height: 760 });
    await open(page, member, '#/leases');
    await button(page, 'Revoke').waitFor();
    await page.evaluate(() => {
      const main = document.querySelector('main');
      window.texts = [];
      new MutationObserver(() => window.texts.push(...[...main.querySelectorAll('td')].map(cell => cell.textContent))).observe(main, { childList: true, subtree: true });
    });
    await until('two more reads', () => reads >= 3);
    assert.ok(!(await page.evaluate(() => window.texts)).includes('0 s'));
    assert.ok(await page.evaluate(() => document.querySelector('main .danger').getBoundingClientRect().right <= innerWidth));
  },

  async filteredLocks({ page, alone }) {
    const member = await alone();
    await send(`${member.url}/v1/locks/job?ttl=1h`, { method: 'POST' });
    await open(page, member, '#/locks/other');
    await shows(page, 'No lock matches the prefix other');
    await page.getByRole('link', { name: 'All locks' }).click();
    await shows(page, '1 held');
  },

  async bracketsInStrings({ page, alone }) {
    const member = await alone();
    const value = { l: ['a]', 'b['], t: '{x}', e: [] };
    await put(member, 'json', JSON.stringify(value));
    await open(page, member, '#/value/json');
    assert.equal(await page.locator('pre.value').textContent(), JSON.stringify(value, null, 2));
  },

  /** The labels of the history fit their columns, even with large text. */
  async historyLabels({ page, alone }) {
    const member = await alone();
    for (const value of ['one', 'two']) await put(member, 'key', value);
    await open(page, member, '#/history/key');
    const labels = page.locator('.versions > .who');
    await labels.evaluate(node => (node.style.fontSize = '24px'));
    assert.ok(await labels.locator('span').evaluateAll(spans => spans.every(span => span.scrollWidth <= span.clientWidth)));
  },
};
