// Journeys on the page of a revision.

import assert from 'node:assert/strict';

import { arrives, button, enableUsers, logIn, metcd, open, PASSWORD, put, read, send, shows } from './helpers.mjs';
import { until } from './members.mjs';

/** Returns the revision. */
async function transact(member, operations) {
  // oxlint-disable-next-line no-thenable -- The API defines this name.
  const response = await send(`${member.url}/v1/txn?timeout=60s`, { method: 'POST', body: JSON.stringify({ compare: [], then: operations }) });
  assert.ok(response.ok, `POST /v1/txn: ${response.status}`);
  return (await response.json()).revision;
}

const puts = (prefix, count, value) => Array.from({ length: count }, (_, at) => ({ put: { key: prefix + String(at).padStart(4, '0'), value } }));
const rows = page => page.locator('.changes > li');
const row = (page, name) => rows(page).filter({ has: page.getByRole('heading', { name, exact: true }) });
const loaded = (page, count) => until(`${count} diffs`, async () => await page.locator('.changes .diff').count() === count);

export const revisions = {
  /** A deployment shows each key with its action and diff, and a command that reverts it. */
  async deployment({ page, alone }) {
    const member = await alone();
    await transact(member, [...puts('app/kept-', 29, '{"port":1}'), ...puts('app/old-', 2, 'removed')]);
    const long = Array.from({ length: 100 }, (_, at) => `line ${at}`).join('\n');
    const revision = await transact(member, [...puts('app/kept-', 29, '{"port":2}'), { delete: { prefix: 'app/old-' } },
      { put: { key: 'app/<b>', value: '<i>' } }, { put: { key: 'app/long', value: long } }]);
    await open(page, member, '#/folder/app/');
    await page.getByRole('link', { name: 'and 28 more' }).click();
    await arrives(page, new RegExp(`#/revision/${revision}$`));
    await shows(page, '33 keys: 2 created, 29 modified, 2 deleted');
    await loaded(page, 33);
    const diffs = { 'modified app/kept-0028': ['−  "port": 1', '+  "port": 2'], 'deleted app/old-0001': ['−removed'], 'created app/<b>': ['+<i>'] };
    for (const [name, lines] of Object.entries(diffs)) assert.deepEqual(await row(page, name).locator('.gone, .added').allTextContents(), lines);
    await button(row(page, 'created app/long'), 'Show the full diff').click();
    await shows(page, 'line 99');
    assert.equal(await page.locator('main time').count(), 1);

    const command = await page.locator('main pre').textContent();
    assert.equal(command, `metcd revert ${revision}`);
    await open(page, member, `#/revision/${revision + 1}`);
    await shows(page, 'does not exist yet');
    metcd(member, ...command.split(' ').slice(1));
    assert.equal((await read(member, 'app/old-0001')).value, 'removed');
    await row(page, 'created app/old-0001').waitFor();

    metcd(member, 'compact', String(revision + 1));
    await page.reload();
    await shows(page, 'cannot be reverted');
    await shows(row(page, 'modified app/kept-0000'), 'The history no longer has this revision');
    await shows(row(page, 'created app/old-0001'), 'removed');
    await open(page, member, `#/revision/${revision - 1}`);
    await shows(page, 'The history no longer has this revision');
  },

  /** A limited user sees the author and each readable key, also a deleted key of a range, and the number of the other changes. */
  async limitedRevision({ page, alone }) {
    const member = await alone();
    for (const key of ['app/a', 'app/b', 'range', 'secret']) await put(member, key, 'old');
    const { auth, root, as } = await enableUsers(member);
    const permissions = [{ prefix: 'app/' }, { key: 'app/a' }, { start: 'r', end: 's' }].map(keys => ({ access: 'read', ...keys }));
    await auth('PUT', '/roles/app', { permissions });
    await auth('PUT', '/users/bob', { roles: ['app'], password: PASSWORD });
    const { revision } = await (await as(root, 'DELETE', '/v1/kv?start=a')).json();
    await open(page, member, `#/revision/${revision}`);
    await logIn(page, 'bob');
    await loaded(page, 3);
    for (const text of ['by root', '3 keys: 3 deleted', 'omits 2 changes']) await shows(page.getByRole('main'), text);
    assert.equal(await page.getByText('secret').count(), 0);
  },

  /** A revision with 10,000 keys has the bounds of a folder: 50 rows, one list of the names, and only the small values of these rows. */
  async hugeRevision({ page, alone }) {
    const member = await alone('limits.max_txn_ops=10000');
    const revision = await transact(member, puts('huge/', 10_000, 'small').with(0, { put: { key: 'huge/0000', value: 'x'.repeat(100_000) } }));
    // A slow member makes the view repeat a request.
    const [lists, downloads] = [[], new Set()];
    page.on('request', request => {
      const { pathname, search } = new URL(request.url());
      if (pathname === '/v1/changes' && search.includes('before=')) lists.push(search);
      if (request.method() === 'GET' && pathname.startsWith('/v1/kv/')) downloads.add(pathname);
    });
    await open(page, member, `#/revision/${revision}`);
    await shows(page, '1 to 50 of 10,000');
    await loaded(page, 49);
    await shows(row(page, 'created huge/0000'), 'Large value: 97.7 KiB');
    assert.deepEqual([await rows(page).count(), downloads.size, downloads.has('/v1/kv/huge/0000')], [50, 49, false]);
    assert.ok(await page.locator('main *').count() < 1000);
    const firstLists = lists.length;
    await button(page, 'Show the full diff').click();
    await loaded(page, 50);
    await button(page, 'Next page').click();
    await row(page, 'created huge/0099').waitFor();
    assert.equal(await rows(page).count(), 50);
    await page.getByLabel('Filter').fill('9999');
    await loaded(page, 1);
    assert.deepEqual(lists.map(query => query.includes('values=false')), Array(firstLists).fill(true));
    await rows(page).getByRole('link').click();
    await arrives(page, /#\/history\/huge\/9999/);
    await page.goBack();
    await row(page, 'created huge/9999').waitFor();
  },
};
