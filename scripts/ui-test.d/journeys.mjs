// User journeys. Each journey uses its own keys and must leave all members running.

import assert from 'node:assert/strict';

import { access } from './access.mjs';
import { currency } from './currency.mjs';
import { diffs } from './diffs.mjs';
import { editor } from './editor.mjs';
import { feedback } from './feedback.mjs';
import { folders } from './folders.mjs';
import { freshness } from './freshness.mjs';
import { area, arrives, button, knowsMembers, open, opensWith, put, read, send, shows, STABLE_LEADER, tree } from './helpers.mjs';
import { logins } from './logins.mjs';
import { looks } from './looks.mjs';
import { freePairs, pause, until } from './members.mjs';
import { omissions } from './omissions.mjs';
import { operations } from './operations.mjs';
import { origins } from './origins.mjs';
import { revisions } from './revisions.mjs';
import { sessions } from './sessions.mjs';
import { states } from './states.mjs';
import { undo } from './undo.mjs';

export const journeys = {
  /** The tree works with mouse and keyboard. Stored HTML is displayed as text. */
  async browse({ page, cluster: { members: [, member] } }) {
    const evil = '<img src=x onerror=alert(1)>';
    await put(member, 'browse/%3Cb%3Ebold', evil);
    await put(member, 'browse/deep/er', 'down here');
    await open(page, member, '');
    await page.getByRole('button', { name: 'browse/', exact: true }).click();
    await tree(page).getByRole('link', { name: '<b>bold' }).click();
    await page.locator('pre', { hasText: evil }).waitFor();
    assert.equal(await page.locator('main img, main b').count(), 0);

    await page.getByRole('button', { name: 'browse/', exact: true }).focus();
    for (const key of ['ArrowDown', 'ArrowRight']) await page.keyboard.press(key);
    await tree(page).getByRole('link', { name: 'er', exact: true }).waitFor();
    for (const key of ['ArrowDown', 'Enter']) await page.keyboard.press(key);
    await page.locator('pre', { hasText: 'down here' }).waitFor();
    await page.keyboard.press('h');
    await arrives(page, /#\/history\/browse\/deep\/er/);
  },

  /** The area of a tile is the size of its prefix, and a click opens the prefix. */
  async usage({ page, cluster: { members: [, member] } }) {
    await put(member, 'usage/large/%3Cb%3E/1', 'x'.repeat(30000));
    await put(member, 'usage/small/1', 'x'.repeat(10000));
    await open(page, member, '#/usage/usage/');
    const tile = name => page.locator('.treemap').getByRole('link', { name });
    const [large, small] = [await tile('large/').boundingBox(), await tile('small/').boundingBox()];
    assert.equal(Math.round(large.width * large.height / (small.width * small.height)), 3);
    await tile('large/').click();
    await tile('<b>/').click();
    await arrives(page, /#\/usage\/usage\/large\/%3Cb%3E\/$/);
    await page.getByRole('rowheader', { name: '1', exact: true }).getByRole('link').click();
    await arrives(page, /#\/value\/usage\/large\/%3Cb%3E\/1$/);
  },

  /** Changes appear automatically. A hidden tab sends no requests. */
  async live({ page, cluster: { members: [first, member] } }) {
    await put(member, 'live/a', 'one');
    await open(page, member, '#/value/live/a');
    await shows(page, 'one');
    await put(first, 'live/a', 'two');
    await page.locator('pre', { hasText: 'two' }).waitFor();
    await put(first, 'live/new', '');
    await tree(page).getByRole('link', { name: 'new', exact: true }).waitFor();

    const streams = new Set();
    page.on('request', request => request.url().includes('/v1/watch') && streams.add(request));
    page.on('requestfailed', request => streams.delete(request));
    const see = state => page.evaluate(state => {
      Object.defineProperty(document, 'visibilityState', { value: state, configurable: true });
      document.dispatchEvent(new Event('visibilitychange'));
    }, state);
    await knowsMembers(page);
    await see('visible');
    await until('a watch', () => streams.size === 1);
    await see('hidden');
    await until('the end of the watch', () => streams.size === 0);
    await pause(2500);
    const asked = [];
    page.on('request', request => asked.push(request.url()));
    await pause(3000);
    assert.deepEqual(asked, []);
    await put(first, 'live/a', 'three');
    await see('visible');
    await page.locator('pre', { hasText: 'three' }).waitFor();
  },

  async find({ page, cluster: { members: [member] } }) {
    await put(member, 'find/one', 'a needle in here');
    await put(member, 'find/needle', '');
    await open(page, member, '');
    await page.getByRole('searchbox').fill('find/n');
    await page.keyboard.press('Enter');
    await page.getByRole('heading', { name: 'Search find/n' }).waitFor();
    await page.getByRole('link', { name: 'find/needle' }).first().waitFor();
    await page.getByRole('searchbox').fill('NEEDLE');
    await page.keyboard.press('Enter');
    await page.getByRole('heading', { name: 'Search NEEDLE' }).waitFor();
    await shows(page, /Searched all .* 1 found/);
    await page.getByLabel('Include values').check();
    await shows(page, /Searched all .* 2 found/);
    await page.getByRole('link', { name: 'find/one' }).click();
    await shows(page, 'a needle in here');
  },

  /** Concurrent edits in two windows are detected and can be merged. */
  async conflict({ page, context, cluster: { members: [member, other] } }) {
    await put(member, 'conflict', 'one\ntwo\nthree\nfour\n');
    const second = await context.newPage();
    // Block the watch, so that the conflict is detected by the write.
    await page.route('**/v1/watch**', route => route.abort());
    for (const [window, at, text] of [[page, member, 'mine\ntwo\nthree\nfour\n'], [second, other, 'one\ntwo\nthree\ntheirs\n']]) {
      await open(window, at, '#/edit/conflict');
      await until('the value', async () => (await area(window).inputValue()).startsWith('one'));
      await area(window).fill(text);
    }
    await second.keyboard.press('Control+Enter');
    await arrives(second, /#\/value\/conflict/);
    await page.keyboard.press('Control+Enter');
    await shows(page, /Conflict: the key was modified/);
    assert.equal((await read(member, 'conflict')).value, 'one\ntwo\nthree\ntheirs\n');
    await shows(page, 'theirs');
    await button(page, 'Merge').click();
    await page.keyboard.press('Control+Enter');
    await arrives(page, /#\/value\/conflict/);
    assert.equal((await read(other, 'conflict')).value, 'mine\ntwo\nthree\ntheirs\n');
  },

  /** Editing preserves line endings, large numbers and the TTL. */
  async bytes({ page, cluster: { members: [member] } }) {
    await put(member, 'bytes', 'a\r\n{"n":12345678901234567890}\r\n', '?ttl=500s');
    await open(page, member, '#/edit/bytes');
    await until('the value', async () => (await area(page).inputValue()).startsWith('a'));
    await area(page).press('Control+Home');
    await page.keyboard.type('b');
    await button(page, 'Save over').click();
    await arrives(page, /#\/value\/bytes/);
    const kv = await read(member, 'bytes');
    assert.equal(kv.value, 'ba\r\n{"n":12345678901234567890}\r\n');
    assert.ok(kv.lease);

    await put(member, 'bytes/%FF', Uint8Array.of(0, 255, 10));
    await open(page, member, '#/edit/bytes/%FF');
    await shows(page, /This value is binary: 3 bytes/);
    assert.ok(await area(page).isHidden());
    await page.getByLabel('File to upload').setInputFiles({ name: 'x', mimeType: '', buffer: Buffer.of(255, 0) });
    await shows(page, /ff 00/);
    await button(page, 'Save over').click();
    await shows(page, /binary · 2 bytes/);
    assert.equal((await read(member, 'bytes/%FF')).value_base64, '/wA=');
  },

  /** Invalid JSON replaces valid JSON only after a confirmation, also from a file. Plain text needs none. */
  async invalidJson({ page, cluster: { members: [member] } }) {
    const dialog = page.getByRole('dialog');
    const begin = async stored => {
      await put(member, 'json', stored);
      await open(page, member, '#/edit/json');
      await until('the value', async () => (await area(page).inputValue()) === stored);
    };
    const saved = async value => {
      await arrives(page, /#\/value\/json/);
      assert.equal((await read(member, 'json')).value, value);
    };
    await begin('{"port":1}');
    await page.getByLabel('File to upload').setInputFiles({ name: 'x', mimeType: '', buffer: Buffer.from('{"port":2,}') });
    await shows(page, /^Invalid JSON: /);
    await button(page, 'Save over').click();
    await button(dialog, 'Keep editing').click();
    await area(page).fill('{"port":2');
    await page.keyboard.press('Control+Enter');
    await dialog.getByText('Save invalid JSON?').waitFor();
    assert.equal((await read(member, 'json')).value, '{"port":1}');
    await button(dialog, 'Save anyway').click();
    await saved('{"port":2');
    for (const [stored, value] of [['{"port":2', '{"port":'], ['[1]', '{}'], ['80', 'auto']]) {
      await begin(stored);
      await area(page).fill(value);
      await button(page, 'Save over').click();
      await saved(value);
    }
  },

  /** A previous version can be restored. */
  async history({ page, cluster: { members: [member] } }) {
    await put(member, 'history', '{"port":1}');
    await put(member, 'history', '{"port":2}');
    await open(page, member, '#/value/history');
    await page.getByRole('link', { name: 'History', exact: true }).click();
    await page.locator('.diff .gone', { hasText: '"port": 1' }).waitFor();
    await page.getByRole('link', { name: 'Restore' }).click();
    await page.locator('.diff .added', { hasText: '"port": 1' }).waitFor();
    await button(page, 'Save over').click();
    await arrives(page, /#\/value\/history/);
    assert.equal((await read(member, 'history')).value, '{"port":1}');
  },

  /** A version can be restored with the keyboard alone. */
  async keyboard({ page, cluster: { members: [member] } }) {
    await put(member, 'keyboard/port', 'old');
    await put(member, 'keyboard/port', 'new');
    await open(page, member, '');
    await page.getByRole('button', { name: 'keyboard/', exact: true }).waitFor();
    const focused = () => page.evaluate(() => document.activeElement.textContent || document.activeElement.getAttribute('aria-label'));
    const to = async (key, name) => {
      for (let presses = 0; await focused() !== name; presses++) {
        assert.ok(presses < 300, `${key} does not lead to ${name}, but to ${await focused()}`);
        await page.keyboard.press(key);
      }
    };
    await to('Tab', 'Delimiter');
    await page.keyboard.press('Tab');
    await to('ArrowDown', 'keyboard/');
    await page.keyboard.press('ArrowRight');
    await tree(page).getByRole('link', { name: 'port' }).waitFor();
    await page.keyboard.press('ArrowDown');
    await page.keyboard.press('?');
    await page.getByRole('dialog').getByText('show the history').waitFor();
    await page.keyboard.press('Escape');
    assert.equal(await focused(), 'port');
    await page.keyboard.press('h');
    await shows(page, /From revision/);
    await to('Tab', 'Restore');
    await page.keyboard.press('Enter');
    await until('the old value', async () => (await area(page).inputValue()) === 'old');
    await page.keyboard.press('Control+Enter');
    await arrives(page, /#\/value\/keyboard/);
    assert.equal((await read(member, 'keyboard/port')).value, 'old');

    await page.keyboard.press('Tab');
    await to('Tab', 'Edit');
    await page.keyboard.press('Enter');
    await until('the value', async () => (await area(page).inputValue()) === 'old');
    await page.keyboard.type('typed ');
    await page.keyboard.press('Escape');
    await page.getByRole('dialog').getByText('will be lost').waitFor();
    await page.keyboard.press('Escape');
    assert.match(await area(page).inputValue(), /typed/);
  },

  /** The tree shows at most 2,000 rows. */
  async rows({ page, cluster: { members: [member] } }) {
    for (let n = 0; n < 2400; n += 120) {
      const then = Array.from({ length: 120 }, (_, at) => ({ put: { key: `rows/${n + at}`, value: '' } }));
      await send(`${member.url}/v1/txn`, { method: 'POST', body: JSON.stringify({ compare: [], then }) });
    }
    await open(page, member, '');
    await page.getByRole('button', { name: 'rows/', exact: true }).click();
    const more = button(page, 'Show 200 more');
    const rows = page.locator('.tree li');
    await more.waitFor();
    while (await more.count()) {
      const before = await rows.count();
      await more.click();
      await until('more rows', async () => await rows.count() > before || !await more.count());
    }
    await shows(page, '2,000 rows are shown');
    assert.equal(await rows.count(), 2000);
    await send(`${member.url}/v1/kv?prefix=rows/`, { method: 'DELETE' });
    await until('the removal of the rows', async () => await rows.count() < 100);
  },

  /** The deletion of a key or folder can be undone. */
  async remove({ page, cluster: { members: [member] } }) {
    for (let n = 0; n < 130; n++) await put(member, `remove/all/${n}`, `value ${n}`);
    await open(page, member, '#/value/remove/all/7');
    await button(page, 'Delete').click();
    await page.getByRole('dialog').getByRole('button', { name: 'Delete' }).click();
    await button(page, 'Undo').click();
    await shows(page, 'Restored 1 of 1 key.');
    assert.equal((await read(member, 'remove/all/7')).value, 'value 7');

    await open(page, member, '#/folder/remove/all/');
    await button(page, 'Delete folder').click();
    const dialog = page.getByRole('dialog');
    await dialog.getByText('130 keys').first().waitFor();
    const yes = dialog.getByRole('button', { name: 'Delete' });
    assert.ok(await yes.isDisabled());
    await dialog.getByRole('textbox').fill('remove/all/');
    await yes.click();
    await shows(page, 'Deleted 130 of 130 keys.');
    assert.equal(await read(member, 'remove/all/9'), undefined);
    await button(page, 'Undo').click();
    await shows(page, 'Restored 130 of 130 keys.');
    assert.equal((await read(member, 'remove/all/129')).value, 'value 129');
  },

  async leases({ page, cluster: { members: [member] } }) {
    const { id } = await (await send(`${member.url}/v1/leases`, { method: 'POST', body: '{"ttl":500}' })).json();
    await put(member, 'leases', 'x', `?lease=${id}`);
    await open(page, member, '#/leases');
    await page.getByRole('button', { name: `Revoke lease ${id}`, exact: true }).click();
    await page.getByRole('dialog').getByText('leases').first().waitFor();
    await page.getByRole('dialog').getByRole('button', { name: 'Revoke' }).click();
    await shows(page, /Revoked lease \d+ and deleted 1 key/);
    assert.equal(await read(member, 'leases'), undefined);
  },

  /** Leadership transfer, and adding and removing a learner. The dialog shows the effect on the quorum. */
  async members({ page, ownCluster }) {
    const cluster = await ownCluster(STABLE_LEADER);
    const member = cluster.members[0];
    await open(page, member, '#/cluster');
    const next = cluster.members.find(({ id }) => id !== 1 && id !== 0);
    const leader = await cluster.leader();
    const to = leader === next ? cluster.members[2] : next;
    await page.getByRole('button', { name: `Transfer leadership node${to.id}` }).click();
    await page.getByRole('dialog').getByRole('button', { name: 'Transfer leadership' }).click();
    await until('the transfer', async () => (await cluster.leader()).id === to.id);
    await shows(page, `node${to.id} is the leader in term`);

    await opensWith(page, 'Add member', '3 voters, tolerates 1 failure. After the change: 4 voters, tolerates 1 failure.');
    const dialog = page.getByRole('dialog');
    // Cancel works although a required field is empty.
    await button(dialog, 'Cancel').click();
    await button(page, 'Add member').click();
    await dialog.getByLabel('Peer URL').fill(`http://127.0.0.1:${(await freePairs(1))[0]}`);
    await dialog.getByLabel('Name').fill('visitor');
    await dialog.getByLabel('Role').selectOption('learner');
    await dialog.getByRole('button', { name: 'Add' }).click();
    await button(dialog, 'Close').click();
    await page.getByRole('button', { name: 'Remove… visitor' }).click();
    await dialog.getByRole('textbox').fill('visitor');
    await dialog.getByRole('button', { name: 'Remove' }).click();
    await until('the removal', async () => (await (await send(`${member.url}/members`)).json()).members.length === 3);
  },

  /** If authentication is enabled, a login is required. Logging out revokes the login token. */
  async users({ page, cluster: { members: [first, member] } }) {
    let root;
    const auth = async (method, path, body) => {
      const headers = root ? { authorization: `Bearer ${root}` } : {};
      const response = await send(`${first.url}/v1/auth${path}`, { method, headers, body: JSON.stringify(body) });
      assert.ok(response.ok, `${method} ${path}: ${response.status}`);
      return response.json();
    };
    await put(member, 'users/a', 'for alice');
    await auth('PUT', '/users/root', { roles: ['root'] });
    await auth('PUT', '/roles/reader', { permissions: [{ access: 'read', prefix: 'users/' }] });
    await auth('PUT', '/users/alice', { roles: ['reader'], password: 'correct horse' });
    root = (await auth('POST', '/tokens', { user: 'root' })).token;
    await auth('PUT', '', { enabled: true });
    try {
      await open(page, member, '#/value/users/a');
      const dialog = page.getByRole('dialog');
      await dialog.getByLabel('Name').fill('alice');
      for (const [password, then] of [['battery staple', /not valid/], ['correct horse', 'for alice']]) {
        await dialog.getByLabel('Password or token').fill(password);
        await dialog.getByRole('button', { name: 'Log in' }).click();
        await shows(page, then);
      }
      const logins = async () => (await auth('GET', '/tokens')).tokens.filter(({ user }) => user === 'alice').length;
      assert.equal(await logins(), 1);
      await button(page, 'Log out').click();
      await dialog.waitFor();
      await until('the revocation of the login', async () => (await logins()) === 0);
      await dialog.getByLabel('Password or token').fill(root);
      await dialog.getByRole('button', { name: 'Log in' }).click();
      await page.getByRole('main').getByRole('link', { name: 'users/', exact: true }).waitFor();
    } finally {
      await auth('PUT', '', { enabled: false });
    }
  },

  /** A save during a leader crash is applied once. */
  async failover({ page, cluster }) {
    const leader = await cluster.leader();
    const member = cluster.members.find(other => other !== leader);
    await put(member, 'failover', 'before');
    await open(page, member, '#/edit/failover');
    await until('the value', async () => (await area(page).inputValue()) === 'before');
    await area(page).fill('after');
    await leader.kill();
    await page.keyboard.press('Control+Enter');
    await arrives(page, /#\/value\/failover/);
    const kv = await read(member, 'failover');
    assert.deepEqual([kv.value, kv.version], ['after', 2]);
    await leader.start();
    await leader.ready();
  },

  /** If the connected member crashes, the data stays visible, with links to its peers. */
  async gone({ page, cluster }) {
    const [first, member] = cluster.members;
    await put(member, 'gone', 'still here');
    await open(page, member, '#/value/gone');
    await shows(page, 'still here');
    await knowsMembers(page);
    await member.kill();
    await shows(page, /has been unreachable for/);
    await shows(page, 'still here');
    await page.getByRole('link', { name: 'node1' }).click();
    await arrives(page, `${first.url}/ui#/value/gone`);
    await shows(page, 'still here');
    await member.start();
    await member.ready();
  },

  ...editor,
  ...folders,
  ...undo,
  ...omissions,
  ...states,
  ...feedback,
  ...freshness,
  ...currency,
  ...diffs,
  ...revisions,
  ...sessions,
  ...logins,
  ...access,
  ...operations,
  ...origins,
  looks,
};

/** Injected bugs. Each bug must make its journey fail. */
export const faults = [
  { name: 'no condition', journey: 'conflict', file: 'api.js', from: 'kv ? { \'If-Match\': `"${kv.mod_revision}"` }', to: 'kv ? {}' },
  { name: 'a new idempotency key per retry', journey: 'unknown', file: 'api.js', from: 'headers: named,', to: "headers: { ...named, 'Idempotency-Key': newId() }," },
  { name: 'values as HTML', journey: 'browse', file: 'dom.js', from: 'node.append(...present(children));', to: 'node.innerHTML = present(children).map(child => child.outerHTML ?? child).join("");' },
  { name: 'a stream left open when hidden', journey: 'live', file: 'live.js', from: 'watching?.abort();', to: '' },
  { name: 'a role edit without a condition', journey: 'roleEdit', file: 'roles.js', from: ": { 'If-Match': tag }", to: ': {}' },
  { name: 'failed members count as healthy', journey: 'tolerance', file: 'quorum.js', from: 'member.healthy !== false', to: 'true' },
  { name: 'a late 401 ends the new session', journey: 'expired', file: 'api.js', from: 'token === session.get(TOKEN)', to: 'true' },
];
