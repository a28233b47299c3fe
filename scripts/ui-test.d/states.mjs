// Journeys with failures and non-default configurations.

import assert from 'node:assert/strict';

import { area, arrives, button, open, put, read, shows, tree } from './helpers.mjs';
import { pause, until } from './members.mjs';

const problem = (status, code, outcome) => ({ status, contentType: 'application/problem+json', body: JSON.stringify({ status, code, outcome, title: code, detail: `injected: ${code}` }) });

export const states = {
  /** During quorum loss, reads are marked as stale. A write is retried and applied once. */
  async leaderless({ page, cluster }) {
    const [member, ...others] = cluster.members;
    await put(member, 'leaderless-ttl', '', '?ttl=1h');
    await put(member, 'leaderless', 'before');
    await open(page, member, '#/edit/leaderless');
    await until('the value', async () => (await area(page).inputValue()) === 'before');
    await Promise.all(others.map(other => other.kill()));
    await shows(page, /No leader for .*\. Changes need a leader\. Showing revision \d+ on member 1/);
    await area(page).fill('after');
    await page.keyboard.press('Control+Enter');
    await shows(page, /Retrying/);
    const second = await page.context().newPage();
    await open(second, member, '#/edit/leaderless-ttl');
    await until('the TTL', async () => (await second.getByLabel('Seconds').inputValue()) === '3600');
    await open(second, member, '#/value/leaderless');
    await second.locator('pre', { hasText: 'before' }).waitFor();
    for (const other of others) other.start();
    await Promise.all(others.map(other => other.ready()));
    await arrives(page, /#\/value\/leaderless/);
    assert.deepEqual(Object.values(await read(member, 'leaderless')).slice(1, 2), ['after']);
    assert.equal((await read(member, 'leaderless')).version, 2);
    // Stale data is refreshed after the election.
    await second.locator('pre', { hasText: 'after' }).waitFor();
    await until('no banner', async () => !(await second.locator('.banner').textContent()));
  },

  /** After a lost response, retries use the same idempotency key, even if the user stops and saves again. */
  async unknown({ page, cluster: { members: [member] } }) {
    await put(member, 'unknown', 'before');
    await open(page, member, '#/edit/unknown');
    await until('the value', async () => (await area(page).inputValue()) === 'before');
    const names = new Set();
    let isLost = true;
    await page.route('**/v1/kv/unknown*', async route => {
      if (route.request().method() !== 'PUT') return route.continue();
      names.add(route.request().headers()['idempotency-key']);
      const response = await route.fetch();
      return isLost ? route.fulfill(problem(504, 'timeout', 'unknown')) : route.fulfill({ response });
    });
    await area(page).fill('after');
    await page.keyboard.press('Control+Enter');
    await button(page, 'Stop retrying').click();
    await shows(page, /The write may have been applied/);
    isLost = false;
    await page.keyboard.press('Control+Enter');
    await arrives(page, /#\/value\/unknown/);
    assert.equal(names.size, 1);
    assert.equal((await read(member, 'unknown')).version, 2);
  },

  /** A full store can be freed by deletion and compaction. */
  async full({ page, alone }) {
    const member = await alone('limits.max_store_bytes=100KiB');
    await put(member, 'big', 'x'.repeat(90_000));
    await put(member, 'small', 'x'.repeat(20_000));
    await open(page, member, '#/new/more');
    await area(page).fill('y'.repeat(10_000));
    await page.keyboard.press('Control+Enter');
    await shows(page, /Not saved/);
    const [tab] = await Promise.all([page.context().waitForEvent('page'), page.getByRole('link', { name: 'Free up space' }).click()]);
    await open(tab, member, '#/value/big');
    await button(tab, 'Delete').click();
    await tab.getByRole('dialog').getByRole('button', { name: 'Delete' }).click();
    await shows(tab, /Deleted big at revision/);
    await open(tab, member, '#/cluster');
    await button(tab, 'Compact history').click();
    await tab.getByRole('dialog').getByRole('button', { name: 'Compact' }).click();
    await shows(tab, /History compacted to revision/);
    await until('saved', async () => {
      if (page.url().includes('#/value/more')) return true;
      await page.keyboard.press('Control+Enter');
      await pause(500);
      return false;
    });
    // The version that was current at the compacted revision can be restored.
    await put(member, 'small', 'new');
    await open(page, member, '#/history/small');
    await page.getByRole('link', { name: 'Restore' }).click();
    await until('the old value', async () => (await area(page).inputValue()).startsWith('xxx'));
  },

  /** Login, permissions and logout over TLS. */
  async secured({ page, secure }) {
    const server = await secure();
    const { run } = server;
    run('put', 'app/port', '80');
    run('put', 'other', 'secret');
    for (const command of ['role add app', 'role grant app read --prefix app/', 'user add alice --role app']) run(...command.split(' '));
    const alice = run('token', 'new', 'alice');

    const dialog = page.getByRole('dialog');
    const logIn = async token => {
      await dialog.getByLabel('Token').fill(token);
      await dialog.getByRole('button', { name: 'Log in' }).click();
    };
    await open(page, server, '');
    await dialog.getByRole('button', { name: 'Cancel' }).click();
    await pause(3000);
    assert.equal(await dialog.count(), 0, 'a cancelled dialog must not reopen');
    await page.getByRole('button', { name: 'Log in' }).click();
    await logIn('mct_9_wrong');
    await dialog.getByRole('alert').filter({ hasText: /./ }).waitFor();
    await logIn(server.token);
    await tree(page).getByRole('link', { name: 'other' }).click();
    await page.locator('pre', { hasText: 'secret' }).waitFor();
    await shows(page, /by root/);
    run('put', 'other', 'changed');
    await page.locator('pre', { hasText: 'changed' }).waitFor();
    await page.getByRole('link', { name: 'Edit' }).click();
    await until('the value', async () => (await area(page).inputValue()) === 'changed');
    await area(page).fill('edited');
    await page.keyboard.press('Control+Enter');
    await arrives(page, /#\/value\/other/);
    assert.equal(run('get', 'other'), 'edited');

    await page.getByRole('button', { name: 'Log out' }).click();
    await shows(dialog, 'The token that you entered stays valid');
    assert.equal(await page.evaluate(() => sessionStorage.length), 0);
    await logIn(alice);
    await tree(page).getByRole('link', { name: 'port' }).click();
    await page.locator('pre', { hasText: '80' }).waitFor();
    assert.equal(await tree(page).getByText('other').count(), 0);
    assert.equal(await page.getByRole('link', { name: 'Edit' }).count(), 0);
    await page.evaluate(() => (location.hash = '#/edit/app/port'));
    await until('the value', async () => (await area(page).inputValue()) === '80');
    await area(page).fill('81');
    await page.keyboard.press('Control+Enter');
    await shows(page, /Not saved: .*app\/port/);
    run('put', 'app/port', '82');
    assert.equal(run('get', 'app/port'), '82');
  },

  /** A plaintext host name must be in `http.allowed_hosts`. The web UI then works outside a secure context and shows a warning. */
  async named({ page, alone }) {
    const member = await alone('http.allowed_hosts=["metcd.test"]');
    const named = { url: `http://metcd.test:${member.port}` };
    await open(page, { url: `http://other.test:${member.port}` }, '');
    await shows(page, /http\.allowed_hosts/);
    await put(member, 'named', 'one');
    await open(page, named, '#/value/named');
    await shows(page, 'not encrypted');
    assert.equal(await page.evaluate(() => navigator.clipboard ?? crypto.randomUUID), undefined);
    await button(page, 'Copy as curl').click();
    await shows(page, 'Copied the command.');
    await page.getByRole('link', { name: 'Edit' }).click();
    await until('the value', async () => (await area(page).inputValue()) === 'one');
    await page.keyboard.press('Control+A');
    await page.keyboard.press('Control+V');
    await page.keyboard.press('Control+Enter');
    await arrives(page, /#\/value\/named/);
    assert.equal((await read(member, 'named')).value, `curl '${named.url}/v1/kv/named'`);
  },

  /** Read-only mode hides all controls that write. */
  async readOnly({ page, alone }) {
    const member = await alone('http.ui=read-only');
    await put(member, 'a/b', 'one');
    await put(member, 'a/b', 'two');
    await fetch(`${member.url}/v1/locks/job`, { method: 'POST' });
    for (const path of ['users/alice', 'roles/app']) await fetch(`${member.url}/v1/auth/${path}`, { method: 'PUT', body: path.startsWith('users') ? '{}' : '{"permissions":[]}' });
    await fetch(`${member.url}/v1/auth/tokens`, { method: 'POST', body: '{"user":"alice"}' });
    const loaded = { '#/cluster': 'Tolerates', '#/locks': 'holder', '#/users': 'alice', '#/roles': 'Built in', '#/tokens': 'alice' };
    for (const view of ['#/keys', '#/folder/a/', '#/value/a/b', '#/edit/a/b', '#/new/a/', '#/history/a/b', '#/leases', '#/cluster', '#/locks', '#/users', '#/roles', '#/tokens']) {
      await open(page, member, view);
      await page.locator('main h1').waitFor();
      await shows(page, /revision/);
      if (loaded[view]) await page.locator('main').locator('td, th, .verdict').getByText(loaded[view]).first().waitFor();
      assert.equal(await page.getByText(/^(Edit|New key.*|Delete.*|Restore|Save.*|Add .*|New token.*|Edit…|Re(move|voke|lease).*|Compact.*)$/).filter({ visible: true }).count(), 0, view);
    }
    await button(page, 'read-only').click();
    await shows(page, /not access control/);
  },
};
