// Journeys that restore deleted keys, and follow the advice of each error.

import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';

import { arrives, button, grant, load, logIn, metcd, open, PASSWORD, put, read, send, shows, startWithUsers } from './helpers.mjs';
import { until } from './members.mjs';

/** Excludes the text for screen readers, which can still have an earlier result. */
const notifications = page => page.locator('.notifications');
const report = page => page.locator('.report');
const count = (member, prefix) => Number(metcd(member, 'ls', prefix, '--count'));

/** Calls `meanwhile` while the confirmation is open. */
async function deleteFolder(page, member, prefix, meanwhile) {
  await open(page, member, `#/folder/${encodeURIComponent(prefix)}`);
  await button(page, /^Delete (folder|prefix)/).click();
  const dialog = page.getByRole('dialog');
  await dialog.getByRole('textbox').fill(prefix);
  await meanwhile?.();
  await button(dialog, 'Delete').click();
}

/** Returns the text of an error for lack of space, which must mention a compaction only to forbid it. */
async function spaceError(locator) {
  const text = await locator.textContent();
  assert.deepEqual(text.match(/(Do not )?compact|Free up space/gi), ['Do not compact'], text);
  return text;
}

const advisedLimit = async page => (await spaceError(report(page))).match(/A limit of (\w+) is enough/)[1];

/** A proxy returns an error for the second transaction, which the member has applied. */
async function loseSecondTransaction(page) {
  let transactions = 0;
  await page.route('**/v1/txn', async route => {
    const response = await route.fetch();
    await route.fulfill(++transactions === 2 ? { status: 502 } : { response });
  });
}

export const undo = {
  /** Undo names the keys that it skips. It makes no key permanent, and reverts no change of another client. */
  async undoSkips({ page, alone, axe }) {
    const member = await alone();
    const lease = await grant(member);
    for (const key of ['config', 'modified', 'removed', 'rewritten', '%FF']) await put(member, `app/${key}`, 'old');
    for (let host = 0; host < 11; host++) await put(member, `app/host-${host}`, '', `?lease=${lease}`);
    await put(member, 'app/%3Cb%3E', '', '?ttl=1h');
    await page.addInitScript(axe);
    await page.setViewportSize({ width: 320, height: 760 });
    await deleteFolder(page, member, 'app/', async () => {
      await put(member, 'app/modified', 'new');
      metcd(member, 'del', 'app/removed');
    });
    await shows(report(page), /Partly deleted app\/: 15 of 17 keys.*app\/modified/);
    await put(member, 'app/rewritten', 'new');
    await button(page, 'Undo').click();
    await shows(report(page), /Partly restored app\/: 2 of 15 keys.*12 keys that had a lease.*app\/<b>.*2 more.*newer value.*app\/rewritten/);
    const { kvs } = await (await send(`${member.url}/v1/kv?prefix=app/`)).json();
    assert.deepEqual(kvs.map(kv => `${kv.key ?? 'binary'} ${kv.value}`), ['app/config old', 'app/modified new', 'app/rewritten new', 'binary old']);

    const [list] = await Promise.all([page.waitForEvent('download'), button(page, 'Download the list').click()]);
    assert.equal(Buffer.concat(await (await list.createReadStream()).toArray()).toString().trim().split('\n').length, 12);
    assert.deepEqual((await page.evaluate(() => window.axe.run('.report'))).violations, []);
    assert.ok(await report(page).evaluate(node => node.getBoundingClientRect().right <= innerWidth));
    await page.evaluate(async () => (await import('/ui/dom.js')).notify('A later notification'));
    await button(report(page), 'Dismiss').click();
  },

  /** An Undo that exceeds a quota writes nothing, and succeeds with the advised limit. */
  async undoAtQuota({ page, alone }) {
    const member = await alone();
    const cases = [
      { prefix: 'total/', quota: ['total/'] },
      { prefix: 'teams/a/', quota: ['teams/', '--per-child'], sibling: 'teams/larger/' },
      { prefix: 'direct/', quota: ['direct/', '--per-child'] },
    ];
    for (const { prefix, quota, sibling } of cases) {
      metcd(member, 'quota', 'set', ...quota, '400KiB');
      await load(member, prefix, 250, 'x'.repeat(1000));
      if (sibling) await put(member, `${sibling}key`, 'x'.repeat(390_000));
      await deleteFolder(page, member, prefix);
      await button(page, 'Undo').click();
      const limit = await advisedLimit(page);
      assert.equal(count(member, prefix), 0);
      metcd(member, 'quota', 'set', ...quota, limit);
      await button(page, 'Undo again').click();
      await shows(notifications(page), 'Restored 250 of 250 keys.');
      assert.equal(count(member, prefix), 250);
    }
  },

  /** The advised limits are enough for all quotas and for each child. */
  async undoAtSeveralQuotas({ page, alone }) {
    const member = await alone();
    metcd(member, 'quota', 'set', 'app/', '100KiB', '--per-child');
    metcd(member, 'quota', 'set', 'a', '200KiB');
    for (const [child, length] of [['a', 60_000], ['b', 90_000]]) await put(member, `app/${child}/key`, 'x'.repeat(length));
    await deleteFolder(page, member, 'app/');
    await button(page, 'Undo').click();
    const [total, perChild] = (await spaceError(report(page))).match(/\w+(?= is enough)/g);
    metcd(member, 'quota', 'set', 'app/', perChild, '--per-child');
    metcd(member, 'quota', 'set', 'a', total);
    await button(page, 'Undo again').click();
    await shows(notifications(page), 'Restored 2 of 2 keys.');
  },

  /** The browser asks before it abandons a deletion. A rejected deletion shows its error, and offers no Undo. */
  async rejectedDeletion({ page, alone }) {
    const member = await alone();
    const mayClose = () => page.evaluate(() => dispatchEvent(new Event('beforeunload', { cancelable: true })));
    let held;
    await put(member, 'app/key', 'old');
    await page.route('**/v1/txn', route => (held = route));
    await deleteFolder(page, member, 'app/');
    await until('the transaction', () => held);
    assert.equal(await mayClose(), false);
    await held.fulfill({ status: 403 });
    await shows(report(page), /failed after 0 of 1 key.*Forbidden/);
    assert.equal(await button(page, 'Undo').count(), 0);
    assert.equal(await mayClose(), true);
  },

  /** Neither a full sibling nor a quota that the child's own quota replaces prevents an Undo. */
  async undoWithinQuota({ page, alone }) {
    const member = await alone();
    metcd(member, 'quota', 'set', 'teams/', '100KiB', '--per-child');
    metcd(member, 'quota', 'set', 'teams/own/', '1MiB');
    for (const [child, length] of [['full', 100_000], ['small', 51_000], ['own', 200_000]]) await put(member, `teams/${child}/key`, 'x'.repeat(length));
    for (const prefix of ['teams/small/', 'teams/own/']) {
      await deleteFolder(page, member, prefix);
      await button(page, 'Undo').click();
      await shows(notifications(page), 'Restored 1 of 1 key.');
      assert.equal(count(member, prefix), 1);
    }
  },

  /** Undo does not fill the store for other clients. The values that it has read survive a compaction. */
  async undoAtStoreLimit({ page, alone }) {
    const member = await alone('limits.max_store_bytes=400KiB');
    await load(member, 'app/', 250, 'x'.repeat(1000));
    await deleteFolder(page, member, 'app/');
    await button(page, 'Undo').click();
    const limit = await advisedLimit(page);
    assert.equal(count(member, 'app/'), 0);
    await put(member, 'bystander', 'accepted');
    await member.kill();
    member.args.splice(-1, 1, `limits.max_store_bytes=${limit}`);
    member.start();
    await member.ready();
    await button(page, 'Undo again').click();
    await shows(notifications(page), 'Restored 250 of 250 keys.');
    await put(member, 'bystander', 'accepted');

    await deleteFolder(page, member, 'app/');
    await button(page, 'Undo').click();
    await advisedLimit(page);
    await open(page, member, '#/cluster');
    await button(page, 'Compact history').press('Enter');
    await shows(page.getByRole('dialog'), 'download a snapshot first');
    await button(page.getByRole('dialog'), 'Compact').click();
    await shows(page, 'History compacted');
    await button(page, 'Undo again').click();
    await shows(notifications(page), 'Restored 250 of 250 keys.');
    assert.equal(count(member, 'app/'), 250);
  },

  /** A full store accepts a deletion. Its Undo writes nothing, and stays available. */
  async undoOnFullStore({ page, alone }) {
    const member = await alone('limits.max_store_bytes=100KiB');
    await load(member, 'app/', 3, 'old');
    await put(member, 'large', 'x'.repeat(110_000));
    await until('a full store', async () => (await (await send(`${member.url}/status`)).json()).writes_refused);
    await deleteFolder(page, member, 'app/');
    await button(page, 'Undo').click();
    assert.match(await spaceError(report(page)), /failed after 0 of 3 keys.*limits.max_store_bytes/);
    await button(page, 'Undo again').waitFor();
    assert.equal(count(member, 'app/'), 0);
  },

  /** Undo outlasts other notifications. After a compaction, the advised snapshot has the keys at the displayed revision. */
  async undoAfterCompaction({ page, alone }) {
    const member = await alone();
    await load(member, 'app/', 250, 'old');
    await deleteFolder(page, member, 'app/');
    const [, revision] = (await notifications(page).getByText('Deleted 250 of 250').textContent()).match(/revision (\d+)/);
    await page.evaluate(async () => (await import('/ui/dom.js')).notify('A later notification'));
    await open(page, member, '#/cluster');
    const [snapshot] = await Promise.all([page.waitForEvent('download'), button(page, 'Download snapshot').press('Enter')]);
    metcd(member, 'compact', (await put(member, 'later', '')).headers.get('metcd-revision'));
    await button(page, 'Undo').click();
    await shows(report(page), /failed after 0 of 250 keys.*Use a backup/);
    metcd(member, 'snapshot', 'restore', await snapshot.path(), '--into', member.url, '--prefix', 'app/', '--revision', revision);
    assert.equal(count(member, 'app/'), 250);
  },

  /** Undo does not trust a member that still lists the deleted keys. A logout removes the report. */
  async undoOnLaggingMember({ page, alone }) {
    const { member, root, as } = await startWithUsers(alone);
    const stale = await (await as(root, 'GET', '/v1/kv?prefix=greet')).json();
    await open(page, member, '');
    await logIn(page);
    await deleteFolder(page, member, 'greet');
    await shows(page, 'Deleted 1 of 1 key.');
    await page.route(/\/v1\/kv\?prefix=greet/, route => {
      const isLocal = route.request().url().includes('serializable');
      return route.fulfill(isLocal ? { headers: { 'Metcd-Member': '1' }, json: stale } : { status: 504, json: { code: 'timeout' } });
    });
    await button(page, 'Undo').click();
    await button(report(page), 'Undo again').waitFor();
    await button(page, 'Log out').click();
    await report(page).waitFor({ state: 'detached' });
  },

  /** A quota that the user cannot list stops Undo. The printed command restores the rest. */
  async undoAtHiddenQuota({ page, alone }) {
    const member = await alone();
    const prefix = "-it': $(é)/k";
    metcd(member, 'quota', 'set', '--', prefix, '400KiB');
    await load(member, prefix, 250, 'x'.repeat(1000));
    await page.route('**/v1/quotas*', route => route.fulfill({ headers: { 'Metcd-Member': '1' }, json: { quotas: [] } }));
    await deleteFolder(page, member, prefix);
    await button(page, 'Undo').click();
    assert.match(await spaceError(report(page)), /failed after 100 of 250 keys.*quota of 400KiB/);
    metcd(member, 'quota', 'set', '--', prefix, '1MiB');
    const preview = await report(page).locator('pre').textContent();
    for (const command of [preview, preview.replace(' --dry-run', '')]) {
      execFileSync('bash', ['-c', `metcd() { "$METCD_BIN" "$@"; }; ${command}`], { stdio: 'pipe' });
    }
    assert.equal((await (await send(`${member.url}/v1/kv?count_only=true`)).json()).count, 250);
  },

  /** A deletion and an Undo show their errors. Undo covers writes whose responses were lost. */
  async undoAfterErrors({ page, alone }) {
    const member = await alone();
    await load(member, 'app/', 250, 'old');
    await loseSecondTransaction(page);
    await deleteFolder(page, member, 'app/');
    await shows(report(page), /deletion of app\/ failed after 100 of 250 keys.*Bad Gateway.*may have been applied.*do not compact/);
    await loseSecondTransaction(page);
    await button(page, 'Undo').click();
    await shows(report(page), /restore of app\/ failed after 100 of 200 keys.*Bad Gateway/);
    metcd(member, 'del', 'app/0');
    await button(page, 'Undo again').click();
    await shows(notifications(page), 'Restored 200 of 200 keys.');
    assert.equal(count(member, 'app/'), 249);
  },

  /** Low limits for transactions prevent no Undo, and a rejected value does not prevent the other keys. */
  async undoWithLowLimits({ page, alone }) {
    const member = await alone('limits.max_txn_ops=4', 'limits.max_request_bytes=4KiB');
    const values = ['\0'.repeat(5000), '', ...'abcdefgh'];
    for (const [at, value] of values.entries()) await put(member, `app/${at}`, value);
    await deleteFolder(page, member, 'app/');
    await page.route(`${member.url}/v1/kv/app/0`, route => route.fulfill({ status: 413 }), { times: 1 });
    await button(page, 'Undo').click();
    await shows(report(page), /Partly restored app\/: 9 of 10 keys.*size limit.*app\/0/);
    await button(page, 'Undo again').click();
    await shows(notifications(page), 'Restored 10 of 10 keys.');
    for (const [at, value] of values.entries()) assert.equal((await read(member, `app/${at}`)).value, value);
  },

  /** The Undo of one key restores it after a compaction, needs only the permission for that key, and overwrites no newer value. */
  async undoOneKey({ page, alone }) {
    const { member, auth, root, as } = await startWithUsers(alone);
    await auth('PUT', '/roles/one', { permissions: [{ access: 'readwrite', key: 'greeting' }] });
    await auth('PUT', '/users/bob', { roles: ['one'], password: PASSWORD });
    await open(page, member, '#/value/greeting');
    await logIn(page, 'bob');
    const compact = async () => {
      const revision = Number((await as(root, 'PUT', '/greetings', '')).headers.get('metcd-revision'));
      assert.ok((await as(root, 'POST', '/v1/compact', JSON.stringify({ revision }))).ok);
    };
    for (const [meanwhile, result, value] of [[compact, 'Restored 1 of 1 key.', 'hello'], [() => as(root, 'PUT', '/greeting', 'newer'), 'got a newer value', 'newer']]) {
      await button(page, 'Delete…').click();
      await button(page.getByRole('dialog'), 'Delete').click();
      // The second read of the view replaces the first text.
      await shows(page, /The key (was deleted|does not exist)/);
      await meanwhile();
      await button(page, 'Undo').click();
      await shows(notifications(page), result);
      assert.equal(await (await as(root, 'GET', '/greeting')).text(), value);
      await page.locator('main :not(.old) > pre', { hasText: value }).waitFor();
    }
  },

  /** Undo skips one key that had a lease. Its restore from the history requires the user to select an expiry. */
  async undoLeasedKey({ page, alone }) {
    const member = await alone();
    const lease = await grant(member);
    async function deleteAndUndo(key, query) {
      await put(member, key, 'old', query);
      await open(page, member, `#/value/${key}`);
      await button(page, 'Delete').click();
      await button(page.getByRole('dialog'), 'Delete').click();
      await button(page, 'Undo').click();
      await shows(report(page), 'Skipped 1 key that had a lease');
      await report(page).getByRole('link', { name: key }).click();
      await button(report(page), 'Dismiss').click();
      await page.getByRole('link', { name: 'Restore' }).click();
      await button(page, 'Save as a new key').click();
      await shows(page, 'Not saved: select an option under “Expires”');
      assert.equal(await read(member, key), undefined);
      await page.getByRole('combobox', { name: 'Expires' }).selectOption('lease');
      await button(page, 'Save as a new key').click();
    }
    await deleteAndUndo('registration', `?lease=${lease}`);
    await arrives(page, /#\/value\//);
    assert.equal((await read(member, 'registration')).lease, lease);

    await deleteAndUndo('ttl', '?ttl=1h');
    await shows(page, /Not saved: .*Select another option under “Expires”/);
    await page.getByRole('combobox', { name: 'Expires' }).selectOption('ttl');
    assert.equal(await page.getByLabel('Seconds', { exact: true }).inputValue(), '');
    await page.getByLabel('Seconds', { exact: true }).fill('3600');
    await button(page, 'Save as a new key').click();
    await arrives(page, /#\/value\//);
    assert.ok((await read(member, 'ttl')).lease);
  },

  /** The restore of one version advises no compaction, at a quota and in a full store. */
  async restoreWithoutSpace({ page, alone }) {
    const member = await alone('limits.max_store_bytes=100KiB');
    const value = 'x'.repeat(60_000);
    metcd(member, 'quota', 'set', 'app/', '80KiB');
    await put(member, 'app/key', value);
    async function failingRestore() {
      metcd(member, 'del', 'app/key');
      await open(page, member, '#/history/app/key');
      await page.getByRole('link', { name: 'Restore' }).first().click();
      await button(page, 'Save as a new key').click();
      return spaceError(page.getByText('Not saved'));
    }
    assert.match(await failingRestore(), /quota of 80KiB/);
    metcd(member, 'quota', 'set', 'app/', '1MiB');
    await button(page, 'Save as a new key').click();
    await arrives(page, /#\/value\//);
    assert.equal((await read(member, 'app/key')).value, value);
    await until('a full store', async () => (await (await send(`${member.url}/status`)).json()).writes_refused);
    assert.match(await failingRestore(), /limits.max_store_bytes/);
  },
};
