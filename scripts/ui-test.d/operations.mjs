// Journeys in the views Cluster and Locks.

import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import { mkdirSync } from 'node:fs';

import { button, grant, logIn, open, opensWith, put, read, send, shows, STABLE_LEADER, startWithUsers } from './helpers.mjs';
import { freePairs, until } from './members.mjs';

/** Milliseconds. After one slow response, the list of locks waits up to 30 s before it reloads. */
const LOCKS_TIMEOUT = 50000;

const json = async (member, path) => (await fetch(`${member.url}${path}`)).json();
const verdict = (page, text) => page.locator('.verdict', { hasText: text }).waitFor();
const row = (page, name) => page.getByRole('row').filter({ has: page.getByRole('rowheader', { name }) });

/** Completes the dialog for a new member, and runs the command that it shows. */
async function startNewMember(page, cluster, yes, name) {
  const dialog = page.getByRole('dialog');
  const [port] = await freePairs(1);
  await dialog.getByLabel('Peer URL').fill(`${new URL(page.url()).protocol}//127.0.0.1:${port + 1}`);
  await dialog.getByLabel('Name').fill(name);
  await dialog.getByRole('button', { name: yes, exact: true }).click();
  const command = await dialog.locator('pre').textContent();
  await button(dialog, 'Close').click();
  await button(page, 'Start command').click();
  assert.equal(await dialog.locator('pre').textContent(), command);
  await button(dialog, 'Close').click();
  cluster.shell(command);
  await row(page, name).getByRole('cell', { name: /^(voter|leader)$/ }).waitFor({ timeout: 60000 });
}

export const operations = {
  /** The view and the dialogs count failed members. A witness votes. */
  async tolerance({ page, ownCluster }) {
    const { members: [member, second, witness] } = await ownCluster({ witness: 3 });
    await open(page, member, '#/cluster');
    await verdict(page, 'Tolerates 1 failure');
    const { version } = await json(member, '/status');
    for (const { id, url, port } of [member, second, witness]) {
      for (const text of [version, url, `http://127.0.0.1:${port + 1}`]) await row(page, `node${id}`).getByText(text, { exact: true }).waitFor();
    }
    await row(page, 'node3').getByRole('cell', { name: 'witness', exact: true }).waitFor();
    await second.kill();
    await verdict(page, /Tolerates no further failure.*Unreachable: node2/);
    await opensWith(page, 'Remove… node3', 'Current cluster: 3 voters, 1 unreachable, tolerates no further failure. After the change: 2 voters, 1 unreachable, has no quorum.');
    await button(page, 'Cancel').click();
    await witness.kill();
    await verdict(page, 'No leader');
    await page.reload();
    await verdict(page, 'No leader');
    await row(page, 'node2').waitFor();
    second.start();
    witness.start();
    await verdict(page, 'Tolerates 1 failure');
    await member.kill();
    await verdict(page, 'Fault tolerance unknown');
  },

  /** Each view shows a lost member and a failing backup, until they are repaired. */
  async degraded({ page, ownCluster, axe }) {
    const cluster = await ownCluster({ settings: ['backup.url=backup'] });
    const leader = await cluster.leader();
    const [member, lost] = cluster.members.filter(other => other !== leader);
    const banner = text => page.locator('.banner', { hasText: text }).waitFor();
    await page.addInitScript(axe);
    await open(page, member, '#/keys');
    await banner('The continuous backup has an error');
    await lost.kill();
    for (const view of ['keys', 'locks', 'leases', 'usage', 'users', 'new/']) {
      await open(page, member, `#/${view}`);
      await banner(`Unreachable: node${lost.id}. The cluster tolerates no further failure. The continuous backup has an error.`);
    }
    assert.deepEqual((await page.evaluate(() => window.axe.run('.banner'))).violations, []);
    await page.getByRole('link', { name: 'Show details' }).click();
    await verdict(page, 'Tolerates no further failure');
    await open(page, member, '#/keys');
    lost.start();
    mkdirSync(`${cluster.directory}/backup`);
    await until('no banner', async () => !(await page.locator('.banner').textContent()), 90000);
  },

  /** The banner names no member that has yet to join, and none while a missing login prevents its update. */
  async degradedWithoutFacts({ page, alone }) {
    const { member } = await startWithUsers(alone);
    const added = [{ id: 8, name: 'joining', wanted_role: 'voter' }, { id: 9, name: 'replica' }];
    await page.route(/\/members\?/, async route => {
      const response = await route.fetch();
      const json = await response.json();
      json.members?.push(...added.map(fields => ({ role: 'learner', healthy: false, client_url: member.url, ...fields })));
      await route.fulfill({ response, json });
    });
    await open(page, member, '#/keys');
    await logIn(page);
    await page.locator('.banner', { hasText: 'Unreachable' }).waitFor();
    assert.match(await page.locator('.banner').textContent(), /^Unreachable: replica\. /);
    await button(page, 'Log out').click();
    await page.getByRole('dialog').waitFor();
    await until('no banner', async () => !(await page.locator('.banner').textContent()));
    await page.unrouteAll({ behavior: 'ignoreErrors' });
  },

  /** The header has one row in a window of 1,200 pixels, with a user and the revision of a restored cluster. */
  async header({ page, alone }) {
    const { member } = await startWithUsers(alone);
    let revision = 3174689551901;
    await page.route('**/status*', async route => {
      const response = await route.fetch();
      await route.fulfill({ response, json: { ...await response.json(), name: 'metcd-0.eu-central-1a', role: 'follower', revision: (revision += 150) } });
    });
    await page.setViewportSize({ width: 1200, height: 800 });
    await open(page, member, '#/keys');
    await logIn(page);
    await page.locator('.state', { hasText: /revision 3.174.689.\d{3}.\d{3} · .*changes/ }).waitFor();
    const boxes = await page.locator('header > *, .state .revision').evaluateAll(nodes => nodes.map(node => node.getBoundingClientRect().toJSON()));
    assert.ok(Math.max(...boxes.map(box => box.top)) < Math.min(...boxes.map(box => box.bottom)), JSON.stringify(boxes));
    assert.ok(await page.locator('.state').evaluate(state => state.querySelector('.revision').offsetWidth <= state.offsetWidth));
    // Both names can be truncated.
    assert.equal(await page.locator('.account .key').getAttribute('title'), 'alice');
    assert.equal(await page.locator('.state span').first().getAttribute('title'), 'metcd-0.eu-central-1a · follower');
    await page.unrouteAll({ behavior: 'ignoreErrors' });
  },

  /** During quorum loss, each view names the missing members and disables the actions that need a leader. */
  async quorumLoss({ page, ownCluster }) {
    const { members: [member, second, third] } = await ownCluster();
    for (const [method, path, body] of [['POST', 'locks/job?ttl=1h'], ['PUT', 'auth/users/alice', '{}'], ['PUT', 'auth/roles/app', '{"permissions":[]}'], ['POST', 'auth/tokens', '{"user":"alice"}']]) {
      assert.ok((await fetch(`${member.url}/v1/${path}`, { method, body })).ok, path);
    }
    // The response to this write implies that the member has applied the earlier writes.
    await put(member, 'shop/currency', 'EUR');
    const main = page.getByRole('main');
    const action = (name, disabled) => main.getByRole('button', { name, disabled }).first().waitFor();
    await open(page, member, '#/folder/shop/');
    await action('Delete folder', false);
    await Promise.all([second.kill(), third.kill()]);
    await page.locator('.banner', { hasText: /^No leader for .* Unreachable: node2, node3\. .* on member 1\.$/ }).waitFor();
    await action('Delete folder', true);
    // A new tab has never seen the report of a leader.
    await page.reload();
    await page.getByRole('row', { name: 'currency EUR' }).waitFor();
    const actions = {
      'value/shop/currency': ['Delete'], locks: ['Release'], leases: ['Revoke lease'], users: ['Add user', 'Edit', 'Remove'], roles: ['Add role', 'Edit', 'Remove'],
      tokens: ['New token', 'Revoke'], cluster: ['Add member', 'Compact history', 'Transfer leadership', 'Replace', 'Remove'],
    };
    for (const [view, names] of Object.entries(actions)) {
      await open(page, member, `#/${view}`);
      for (const name of names) await action(name, true);
    }
    await verdict(page, /No leader.*Unreachable: node2, node3\./);
    const state = (node, name) => row(page, node).getByRole('cell', { name, exact: true }).waitFor();
    await state('node1', 'reachable');
    for (const node of ['node2', 'node3']) await state(node, 'unreachable');
    await button(page, 'Download snapshot').click();
    await shows(page, /Saved metcd-.* recent writes may be missing/);
    second.start();
    await state('node2', 'healthy');
    for (const name of actions.cluster) await action(name, false);
    await member.kill();
    await action('Add member', true);
  },

  /** A click removes the Undo button of a folder, so the button is disabled until the restore can succeed. */
  async undoWithoutQuorum({ page, ownCluster }) {
    const { members: [member, second, third] } = await ownCluster();
    await put(member, 'shop/currency', 'EUR');
    await open(page, member, '#/folder/shop/');
    await button(page, 'Delete folder').click();
    const dialog = page.getByRole('dialog');
    await dialog.getByRole('textbox').fill('shop/');
    await button(dialog, 'Delete').click();
    const undo = disabled => page.getByRole('button', { name: 'Undo', disabled });
    await undo(false).waitFor();
    await Promise.all([second.kill(), third.kill()]);
    await undo(true).waitFor();
    second.start();
    await undo(false).click();
    await shows(page, 'Restored 1 of 1 key.');
    assert.equal((await read(member, 'shop/currency')).value, 'EUR');
  },

  /** A cluster that was converted from etcd has 64-bit member IDs, which the web UI shows and sends exactly. */
  async largeIds({ page, ownCluster }) {
    const cluster = await ownCluster(STABLE_LEADER);
    const leader = await cluster.leader();
    const { id } = cluster.members.find(member => member !== leader);
    const LARGE = '18446744073709551557';
    await page.route(/\/members\?/, async route => {
      const response = await route.fetch();
      await route.fulfill({ response, body: (await response.text()).replace(`{"id":${id},`, `{"id":${LARGE},`) });
    });
    let sent;
    await page.route(/\/leader\?/, route => route.fulfill({ headers: { 'Metcd-Member': '1' }, body: (sent = route.request().postData()) }));
    await open(page, leader, '#/cluster');
    await button(page, `Transfer leadership node${id} (${LARGE})`).click();
    await button(page.getByRole('dialog'), 'Transfer leadership').click();
    await shows(page, 'done.');
    assert.equal(sent, `{"id":${LARGE}}`);
    await page.unrouteAll({ behavior: 'ignoreErrors' });
  },

  /** The chart has axes, and shows the changes from before the page was opened. */
  async chart({ page, alone }) {
    const member = await alone();
    const sampled = revision => until('a sample', async () => (await json(member, '/status?samples=true')).samples.some(sample => sample.revision === revision));
    await sampled(1);
    await Promise.all(Array.from({ length: 60 }, (_, key) => put(member, `chart/${key}`, '')));
    await sampled(61);
    await open(page, member, '#/cluster');
    await page.getByRole('img', { name: /Changes per second, at most [1-9]/ }).waitFor();
    const labels = await page.locator('main svg text').allTextContents();
    for (const label of ['changes/s', 'lag', '0', 'now']) assert.ok(labels.includes(label), `${label} in ${labels}`);
    // Each poll replaces the chart, so one call finds and measures the line.
    assert.ok(await page.evaluate(() => document.querySelector('path.rate').getBoundingClientRect().height) > 20);
  },

  /** The commands for an added and for a replacing member work as shown, also with TLS and authentication. */
  async startCommand({ page, ownCluster, secure }) {
    const cluster = await ownCluster();
    const [member, , lost] = cluster.members;
    await open(page, member, '#/cluster');
    await button(page, 'Add member').click();
    await startNewMember(page, cluster, 'Add', "it's $(new)");

    await lost.kill();
    await verdict(page, 'Unreachable: node3');
    await button(page, 'Replace… node3').click();
    await startNewMember(page, cluster, 'Replace', 'successor');
    await row(page, 'node3').waitFor({ state: 'detached' });

    const server = await secure();
    await open(page, server, '#/cluster');
    await logIn(page, '', server.token);
    await button(page, 'Add member').click();
    await startNewMember(page, server, 'Add', 'second');
  },

  /** A snapshot that is downloaded over TLS with a token can be restored. An incomplete snapshot is not saved. */
  async snapshot({ page, secure }) {
    const server = await secure('backup.url=backup');
    server.run('put', 'saved', 'yes');
    await open(page, server, '#/cluster');
    await logIn(page, '', server.token);
    await shows(page, 'The continuous backup has an error');
    mkdirSync(`${server.directory}/backup`);
    await shows(page, /^to revision \d+, .* at risk/);
    const files = [];
    page.on('download', file => files.push(file));
    await page.evaluate(() => {
      const original = window.fetch;
      window.fetch = async (path, options) => {
        if (path !== 'v1/snapshot') return original(path, options);
        window.fetch = original;
        return new Response(new ReadableStream({ start: body => body.enqueue(new Uint8Array(9)), pull: body => body.error(new TypeError('aborted')) }),
          { headers: { 'Metcd-Member': '1' } });
      };
    });
    await button(page, 'Download snapshot').click();
    await shows(page, 'No snapshot was saved');
    await button(page, 'Download snapshot').click();
    await shows(page, /Saved metcd-\d+\.snapshot/);
    await until('the file', () => files.length > 0);
    assert.deepEqual(files.map(file => file.suggestedFilename()), ['metcd-2.snapshot']);
    execFileSync(process.env.METCD_BIN, ['snapshot', 'restore', await files[0].path(), '--data-dir', 'restored'], { cwd: server.directory, stdio: 'pipe' });
  },

  /** Holders and queues update live. A release passes the lock to the first waiter. Names and values stay text. */
  async locks({ page, cluster: { members: [member] } }) {
    page.setDefaultTimeout(LOCKS_TIMEOUT);
    const name = 'locks/../<b>job';
    const url = `${member.url}/v1/locks/${encodeURIComponent(name)}`;
    const acquire = async body => (await fetch(`${url}?ttl=5m&wait=2m`, { method: 'POST', body })).json();
    await put(member, 'locks/no-lock/abc', 'a key without a lease');
    await open(page, member, '#/locks/locks/');
    await shows(page, 'No lock matches the prefix locks/');
    const { fencing_token, key } = await acquire('<i>first');
    await page.getByRole('row', { name: new RegExp(`<b>job holder <i>first ${fencing_token}`) }).waitFor();
    const second = acquire('second');
    await page.getByRole('row', { name: 'waiter 1 second' }).waitFor();
    const third = acquire('third');
    await page.getByRole('row', { name: 'waiter 2 third' }).waitFor();
    assert.ok((await fetch(`${member.url}/v1/elections/locks/leader?ttl=5m`, { method: 'POST', body: 'node-7' })).ok);
    await page.getByRole('row', { name: 'locks/leader holder node-7' }).waitFor();
    assert.equal(await page.locator('main b, main i').count(), 0);

    await button(page, 'Remove… waiter 2').click();
    await button(page.getByRole('dialog'), 'Remove').click();
    assert.equal((await third).code, 'lock_lost');
    await button(page, `Release… ${name}`).click();
    await button(page.getByRole('dialog'), 'Release').click();
    assert.ok((await second).fencing_token > fencing_token);
    assert.equal(await read(member, encodeURIComponent(key)), undefined);
    await page.getByRole('row', { name: 'holder second' }).waitFor();
    await page.getByRole('link', { name: 'locks/leader' }).click();
    await shows(page, '1 held, 0 waiters.');
    await fetch(`${member.url}/v1/kv?prefix=locks/`, { method: 'DELETE' });
    await shows(page, 'No lock matches the prefix locks/');
  },

  /** Each waiter can be seen, also next to a nested lock and after the 100 waiters that the API reports. A leased key with data is no waiter. */
  async longQueue({ page, alone }) {
    const member = await alone();
    const acquire = (name, id) => send(`${member.url}/v1/locks/${name}?ttl=1h&wait=1ms&keep_place=true`, { method: 'POST', headers: { 'idempotency-key': id } });
    for (const name of ['app/job', 'app/job/sub']) await acquire(name, name);
    await Promise.all(Array.from({ length: 102 }, (_, at) => acquire('app/job', `waiter-${at}`)));
    const lease = await grant(member);
    for (const name of ['abc', BigInt(lease).toString(16)]) await put(member, `app/job/${name}`, '', `?lease=${lease}`);
    await open(page, member, '#/locks');
    await page.getByRole('link', { name: 'and 98 more' }).click();
    await page.getByRole('cell', { name: 'waiter 100', exact: true }).waitFor();
    await button(page, 'Next page').click();
    await shows(page, '101 to 103 of 103');
    await button(page, 'Remove… waiter 103 of').click();
    await button(page.getByRole('dialog'), 'Remove').click();
    await shows(page, '101 to 102 of 102');
    assert.equal(await read(member, `app/job/${BigInt(lease).toString(16)}`), undefined);
  },

  /** The lock of the command line shows its process. */
  async commandLineLock({ page, ownCluster }) {
    const { members: [member], shell } = await ownCluster();
    shell(`metcd --endpoints ${member.url} lock job`);
    await open(page, member, '#/locks');
    await page.getByRole('row', { name: /^job holder .*, process \d+, since / }).waitFor({ timeout: LOCKS_TIMEOUT });
  },

  // METCD_OLD is the program of the previous release.
  ...process.env.METCD_OLD && {
    async olderMember({ page, ownCluster }) {
      const { members: [member] } = await ownCluster({ binary: process.env.METCD_OLD });
      await member.kill();
      member.start(process.env.METCD_BIN);
      await member.ready();
      await open(page, member, '#/cluster');
      await verdict(page, 'Tolerates 1 failure');
      await row(page, 'node2').getByRole('cell', { name: /^<?0\.\d+\.\d+$/ }).waitFor();
    },
  },
};
