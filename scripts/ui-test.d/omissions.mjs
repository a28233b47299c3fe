// Journeys to views that limit or skip results. Each view must report that.

import assert from 'node:assert/strict';

import { button, grant, load, logIn, metcd, open, PASSWORD, put, shows, startWithUsers, tree } from './helpers.mjs';

export const omissions = {
  async limitedSearch({ page, alone }) {
    const member = await alone();
    await load(member, 'many/', 201, '');
    await put(member, 'binary%FF', '');
    await open(page, member, '#/find/many');
    await shows(page, 'Only the first 200 matches are shown');
    await open(page, member, '#/find/inary');
    await shows(page, /0 found. Skipped the binary names or values of 1 key/);
    // A proxy can end an aborted stream like a complete one.
    await page.route('**/v1/kv?prefix=&keys_only=true', route => route.fulfill({ headers: { 'Metcd-Member': '1' }, body: '{"key":"many/0"}\n' }));
    await open(page, member, '#/find/any');
    await shows(page, 'The results are incomplete');
  },

  async limitedRange({ page, alone }) {
    const member = await alone();
    await load(member, 'range/', 201, '');
    const { auth } = await startWithUsers(() => member);
    await auth('PUT', '/roles/range', { permissions: [{ access: 'read', start: 'r', end: 't' }] });
    await auth('PUT', '/users/bob', { roles: ['range'], password: PASSWORD });
    await open(page, member, '');
    await logIn(page, 'bob');
    for (const part of [tree(page), page.getByRole('main')]) await shows(part, 'Only the first 200 keys of each permitted range');
    for (const view of ['#/find/range', '#/locks']) {
      await open(page, member, view);
      await shows(page, 'These results can be incomplete');
    }
  },

  /** A revocation counts binary keys. A lease that fails to load does not look expired. */
  async skippedLease({ page, alone }) {
    const member = await alone();
    const id = await grant(member);
    await put(member, '%FF', '', `?lease=${id}`);
    await open(page, member, '#/leases');
    await button(page, 'Revoke lease').click();
    await shows(page, 'This deletes 1 key');
    await button(page, 'Cancel').click();
    await page.route(/\/v1\/leases\//, route => route.abort());
    await open(page, member, `#/leases/${id}`);
    await shows(page, 'Not loaded: The member is unreachable.');
    assert.equal(await page.getByText('has expired').count(), 0);
  },

  /** Binary versions that differ after the end of their dumps can be restored. A compacted history does not look empty. */
  async limitedHistory({ page, alone }) {
    const member = await alone();
    for (const last of [1, 2]) await put(member, 'binary', Buffer.alloc(70_000, 255).fill(last, 69_999));
    await open(page, member, '#/history/binary');
    await page.getByRole('link', { name: 'Restore' }).waitFor();
    assert.equal(await page.getByText('No difference').count(), 0);
    metcd(member, 'del', 'binary');
    metcd(member, 'compact', (await put(member, 'later', '')).headers.get('metcd-revision'));
    await page.reload();
    await shows(page, 'The history has no versions of this key.');
    await shows(page, 'Older versions were compacted');
  },
};
