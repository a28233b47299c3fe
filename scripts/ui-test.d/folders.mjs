// Journeys in the list of a folder's keys.

import assert from 'node:assert/strict';

import { arrives, button, logIn, open, PASSWORD, put, shows, startWithUsers } from './helpers.mjs';
import { until } from './members.mjs';

const contents = page => page.getByRole('table', { name: 'Contents' });
const rows = page => contents(page).locator('tbody tr');
const row = (page, name) => contents(page).getByRole('row', { name, exact: true });

export const folders = {
  /** On a phone and after a compaction, a folder lists its subfolders and its keys with their values. Names and values stay text. */
  async folder({ page, alone }) {
    const member = await alone();
    const markup = '<img src=x onerror=alert(1)>';
    const values = { '': 'own', currency: 'EUR', zero: '0', empty: '', '%3Cb%3E': markup, '%FF': Uint8Array.of(0, 255), '..': 'dots', 'tax/de': '19', ['n'.repeat(200)]: 'v'.repeat(900) };
    for (const [name, value] of Object.entries(values)) await put(member, `shop%2F${name}`, value);
    const revision = Number((await put(member, 'shopping', 'outside')).headers.get('metcd-revision'));
    assert.ok((await fetch(`${member.url}/v1/compact`, { method: 'POST', body: JSON.stringify({ revision }) })).ok);
    await page.setViewportSize({ width: 320, height: 760 });
    await open(page, member, '#/folder/shop/');
    const expected = ['(same name as the folder) own', 'currency EUR', 'zero 0', 'empty (empty)', `<b> ${markup}`, '\\xff binary, 2 bytes', '.. dots', 'tax/ folder',
      `${'n'.repeat(200)} ${'v'.repeat(120)}…`];
    for (const name of expected) await row(page, name).waitFor();
    assert.equal(await rows(page).count(), expected.length);
    await shows(page, 'The history has no changes here.');
    assert.equal(await page.locator('main img, main b').count(), 0);
    assert.ok(await page.evaluate(() => document.scrollingElement.scrollWidth <= innerWidth));

    await contents(page).getByRole('link', { name: 'tax/' }).focus();
    await put(member, 'shop/currency', 'CHF');
    await put(member, 'shop/new', 'key');
    await fetch(`${member.url}/v1/kv/shop/zero`, { method: 'DELETE' });
    for (const name of ['currency CHF', 'new key']) await row(page, name).waitFor();
    await contents(page).getByRole('link', { name: 'zero' }).waitFor({ state: 'detached' });
    // The updates have kept the focus.
    await page.keyboard.press('Enter');
    await row(page, 'de 19').getByRole('link').click();
    await arrives(page, /#\/value\/shop\/tax\/de$/);
    // The search links to prefixes that end within a name.
    await open(page, member, '#/folder/shop/cur');
    await row(page, 'currency CHF').waitFor();
  },

  /** The number of rows is limited. A large value is never downloaded, and an unchanged value only once. */
  async hugeFolder({ page, alone }) {
    const member = await alone();
    for (let first = 1000; first < 1600; first += 100) {
      await Promise.all(Array.from({ length: 100 }, (_, at) => put(member, `huge/${first + at}`, 'small')));
    }
    await put(member, 'huge/1000', 'x'.repeat(2 << 20));
    const downloads = [];
    page.on('request', request => {
      const { pathname, search } = new URL(request.url());
      if (request.method() === 'GET' && pathname.startsWith('/v1/kv') && !search.includes('keys_only=true')) downloads.push(pathname);
    });
    await open(page, member, '#/folder/huge/');
    await shows(page, '600 keys');
    await row(page, '1000 large value, 2.0 MiB').waitFor();
    await until('the values', async () => await contents(page).getByText('small').count() === 49);
    await put(member, 'huge/1001', 'changed');
    await row(page, '1001 changed').waitFor();
    assert.deepEqual(downloads.sort(), [1001, ...Array.from({ length: 49 }, (_, at) => 1001 + at)].map(name => `/v1/kv/huge/${name}`));
    for (let count = 100; count <= 500; count += 50) {
      await button(page, 'Show 50 more').click();
      await until(`${count} rows`, async () => await rows(page).count() === count);
    }
    await shows(page, '500 rows are shown');
    assert.equal(await button(page, 'Show 50 more').count(), 0);
  },

  /** A limited user sees the values of a readable folder. A value that failed to load is requested again. */
  async limitedFolder({ page, alone }) {
    const { member, auth, root, as } = await startWithUsers(alone);
    for (const key of ['team/app/port', 'team/secret']) await as(root, 'PUT', `/${key}`, '80');
    await auth('PUT', '/roles/app', { permissions: [{ access: 'read', prefix: 'team/app/' }, { access: 'read', prefix: 'web/' }] });
    await auth('PUT', '/users/bob', { roles: ['app'], password: PASSWORD });
    const denied = [];
    page.on('response', response => response.status() === 403 && denied.push(response.url()));
    let isFailing = true;
    await page.route('**/v1/kv/team/app/port*', route => (isFailing ? route.abort() : route.continue()));
    await open(page, member, '#/folder/team/');
    await logIn(page, 'bob');
    await page.getByRole('main').getByRole('link', { name: 'team/app/' }).click();
    await row(page, 'port not loaded').waitFor();
    isFailing = false;
    await as(root, 'PUT', '/team/app/host', 'db');
    for (const name of ['port 80', 'host db']) await row(page, name).waitFor();
    assert.deepEqual(denied, []);
    assert.equal(await page.getByText(/^(New key|Delete folder)/).filter({ visible: true }).count(), 0);

    await auth('PUT', '/roles/app', { permissions: [{ access: 'read', prefix: 'team/' }, { access: 'write', prefix: 'team/app/' }] });
    await page.reload();
    await button(page, 'Delete folder…').waitFor();
    await open(page, member, '#/folder/team/');
    await row(page, 'secret 80').waitFor();
    await page.getByRole('link', { name: 'New key here' }).waitFor();
    assert.equal(await button(page, 'Delete folder…').count(), 0);
  },

  /** A folder whose list has not arrived does not look empty. */
  async loadingFolder({ page, alone }) {
    const member = await alone();
    await put(member, 'slow/a', '1');
    let release;
    const released = new Promise(resolve => (release = resolve));
    await page.route(/\/v1\/kv\?prefix=slow/, route => released.then(() => route.continue()));
    await open(page, member, '#/folder/slow/');
    await shows(page, /revision \d/);
    const loading = page.getByRole('main').getByText('Loading…');
    await loading.waitFor();
    release();
    await row(page, 'a 1').waitFor();
    assert.equal(await loading.count(), 0);
  },
};
