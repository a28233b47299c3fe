// Journeys that compare the effect of an action with its dialog and its messages.

import assert from 'node:assert/strict';

import { area, arrives, button, grant, hold, load, logIn, metcd, open, PASSWORD, put, read, send, shows, STABLE_LEADER, startWithUsers, tree } from './helpers.mjs';
import { until } from './members.mjs';

/** @param {any} page */
const dialog = page => page.getByRole('dialog');

/**
 * @param {any} page
 * @param {{url: string}} member
 * @param {string} prefix
 * @param {string} [typed]
 */
async function deleteFolder(page, member, prefix, typed = prefix) {
  await open(page, member, `#/folder/${encodeURIComponent(prefix)}`);
  await button(page, 'Delete folder').click();
  await dialog(page).getByRole('textbox').fill(typed);
  await button(dialog(page), 'Delete').click();
}

/**
 * Opens the editor, types `mine`, and waits for the conflict with `theirs`.
 * @param {any} page
 * @param {{url: string}} member
 * @param {{key: string, base: string, mine: string, theirs: string}} edit
 */
async function conflict(page, member, { key, base, mine, theirs }) {
  await put(member, key, base);
  await open(page, member, `#/edit/${key}`);
  await button(page, 'Save over').waitFor();
  await area(page).fill(mine);
  await put(member, key, theirs);
  await shows(page, 'Conflict: the key was modified');
}

/**
 * Waits until an element is inside the window.
 * @param {any} locator
 */
const isInView = locator => until('an element in view', () => locator.evaluate(node => {
  const { top, bottom } = node.getBoundingClientRect();
  return top >= 0 && bottom <= innerHeight + 1;
}));

export const feedback = {
  /** The deletion of a prefix that is no folder names the folders and keys that it includes. */
  async deletePrefix({ page, alone }) {
    const member = await alone();
    await load(member, 'app/', 30, '');
    for (const key of ['app', 'app2/key', 'apt']) await put(member, key, '');
    await open(page, member, '#/find/app');
    await page.getByRole('link', { name: 'All 32 keys' }).click();
    await button(page, /^Delete/).click();
    await shows(dialog(page), 'is not a folder');
    assert.deepEqual(await dialog(page).getByRole('listitem').allTextContents(), ['the folder app/', 'the folder app2/', 'the key app']);
    assert.equal(await button(page, 'Delete folder').count(), 0);
    await button(dialog(page), 'Cancel').click();
    await deleteFolder(page, member, 'app/');
    await shows(page, 'Deleted 30 of 30 keys');
    assert.equal(metcd(member, 'ls', 'app', '--count').trim(), '2');
  },

  /** The folders of that dialog end with the delimiter of the tree. */
  async deletePrefixWithDelimiter({ page, alone }) {
    const member = await alone();
    await load(member, 'app:', 30, '');
    await put(member, 'apps:key', '');
    await open(page, member, '#/folder/app');
    await page.getByRole('textbox', { name: 'Delimiter' }).fill(':');
    await button(page, /^Delete/).click();
    await shows(dialog(page), 'is not a folder');
    assert.deepEqual(await dialog(page).getByRole('listitem').allTextContents(), ['the folder app:', 'the folder apps:']);
  },

  /** Each Undo stays when another deletion follows. */
  async severalUndos({ page, alone }) {
    const member = await alone();
    for (const key of ['first/key', 'second/key', 'single']) await put(member, key, 'old');
    const note = text => page.locator('.notifications > div', { hasText: text });
    for (const folder of ['first/', 'second/']) {
      await deleteFolder(page, member, folder);
      await note(`The keys of ${folder}`).waitFor();
    }
    await open(page, member, '#/value/single');
    await button(page, 'Delete').click();
    await button(dialog(page), 'Delete').click();
    await note('single').waitFor();
    for (const folder of ['first/', 'second/']) {
      await button(note(folder), 'Undo').click();
      await until(`the keys of ${folder}`, () => read(member, `${folder}key`));
    }
    await button(note('single'), 'Undo').waitFor();
  },

  /** A rejected save is reported at the button, even if the conflict is outside the window. */
  async conflictOutOfView({ page, alone }) {
    const member = await alone();
    const lines = text => Array.from({ length: 200 }, (_, at) => `${text} ${at}`).join('\n');
    await conflict(page, member, { key: 'long', base: lines('base'), mine: lines('mine'), theirs: lines('theirs') });
    await button(page, 'Save over').click();
    await isInView(page.getByText(/^Not saved: /));
    await isInView(button(page, 'Save over'));
    await button(page, 'Show the conflict').click();
    await isInView(button(page, 'Keep mine'));
  },

  /** A conflict without a merge gives the reason, and the effect of “Keep mine”. */
  async missingMerge({ page, alone }) {
    const member = await alone();
    await conflict(page, member, { key: 'json', base: '{"a":1,"b":1}', mine: '{"a":2,"b":1}', theirs: '{"a":1,"b":2}' });
    await shows(page.locator('.conflict'), /cannot be merged, because they change the same or adjacent lines.*“Keep mine” discards their change/);
  },

  /** A new key whose name exists is no concurrent change. */
  async existingKey({ page, alone }) {
    const member = await alone();
    await put(member, 'taken', 'theirs');
    await open(page, member, '#/new/taken');
    await button(page, 'Save as a new key').click();
    await shows(page, 'Conflict: the key already exists');
    assert.equal(await page.getByText('did not exist').count(), 0);
  },

  /** The editor of a key that has expired on the screen has its value, and does not make it permanent. */
  async editExpiredKey({ page, alone }) {
    const member = await alone();
    const lease = await grant(member);
    await put(member, 'session', 'shown', `?lease=${lease}`);
    await open(page, member, '#/value/session');
    await shows(page, 'shown');
    await send(`${member.url}/v1/leases/${lease}`, { method: 'DELETE' });
    await shows(page, 'The key was deleted');
    await page.getByRole('link', { name: 'Edit' }).click();
    await button(page, 'Save as a new key').click();
    await shows(page, 'Not saved: select an option under “Expires”');
    assert.equal(await area(page).inputValue(), 'shown');
    assert.equal(await read(member, 'session'), undefined);
  },

  /** The editor warns a user with a read-only role before the first input, and keeps the edit after the rejection. */
  async readOnlyRole({ page, alone }) {
    const { member, auth, root, as } = await startWithUsers(alone);
    await auth('PUT', '/roles/reader', { permissions: [{ access: 'read', prefix: '' }] });
    await auth('PUT', '/users/bob', { roles: ['reader'], password: PASSWORD });
    await open(page, member, '#/edit/greeting');
    await logIn(page, 'bob');
    await shows(page, 'Your roles cannot write this key');
    await area(page).fill('changed');
    await button(page, 'Save over').click();
    await shows(page, /Not saved: .*greeting/);
    assert.equal(await area(page).inputValue(), 'changed');
    assert.equal(await (await as(root, 'GET', '/greeting')).text(), 'hello');
  },

  /** The peer URL of a running member gives no command that would start it with a new directory. */
  async existingMember({ page, ownCluster }) {
    const { members: [member, second] } = await ownCluster(STABLE_LEADER);
    await open(page, member, '#/cluster');
    await button(page, 'Add member').click();
    await dialog(page).getByLabel('Peer URL').fill(`http://127.0.0.1:${second.port + 1}/`);
    await dialog(page).getByRole('button', { name: 'Add', exact: true }).click();
    await shows(dialog(page), 'This address belongs to member 2');
    assert.equal(await dialog(page).locator('pre').count(), 0);
  },

  /** Dialogs name the effects on the user's own page, and reject blank or duplicate names. */
  async ownAccess({ page, alone }) {
    const { member, auth, root, as } = await startWithUsers(alone);
    await auth('PUT', '/roles/reader', { permissions: [{ access: 'read', prefix: '' }] });
    await as(root, 'PUT', '/leased?ttl=1h', '');
    await open(page, member, '#/cluster');
    await logIn(page);
    await button(page, 'Add member').click();
    await dialog(page).getByLabel('Peer URL').fill(`http://localhost:${member.port + 1}`);
    await dialog(page).getByLabel('Name').fill((await (await as(root, 'GET', '/status')).json()).name);
    await dialog(page).getByRole('button', { name: 'Add', exact: true }).click();
    await shows(dialog(page), 'This name belongs to member');
    await button(dialog(page), 'Cancel').click();

    await open(page, member, '#/users');
    await button(page, 'Add user').click();
    const name = dialog(page).getByLabel('Name', { exact: true });
    await name.fill('  ');
    assert.equal(await name.evaluate(input => input.checkValidity()), false);
    await button(dialog(page), 'Cancel').click();
    await button(page, 'Edit… alice').click();
    await dialog(page).getByRole('checkbox', { name: 'root' }).uncheck();
    await dialog(page).getByRole('checkbox', { name: 'reader' }).check();
    await shows(dialog(page), 'You remove your own role root');
    await button(dialog(page), 'Save').click();
    await shows(page, 'Your permissions');

    await open(page, member, '#/value/leased');
    await page.getByRole('main').getByRole('link', { name: /^lease \d/ }).click();
    await shows(page, '(key TTL)');
    assert.equal(await button(page, 'Revoke').count(), 0);
  },

  /** Enter in the name of a new key saves nothing, an empty folder needs no confirmation, and the folder view uses the delimiter. */
  async smallActions({ page, alone }) {
    const member = await alone();
    await open(page, member, '#/new/');
    await page.getByLabel('Key', { exact: true }).fill('app:re\u0301sume\u0301');
    await page.keyboard.press('Enter');
    await page.keyboard.type('typed');
    await page.keyboard.press('Control+Enter');
    await page.locator('pre', { hasText: 'typed' }).waitFor();
    await open(page, member, '#/find/r%C3%A9sum%C3%A9');
    await shows(page, /Searched all .* 1 found/);
    await open(page, member, '#/folder/none/');
    await button(page, 'Delete folder').click();
    await shows(page, 'Nothing to delete');
    await open(page, member, '#/keys');
    await page.getByRole('textbox', { name: 'Delimiter' }).fill(':');
    await page.keyboard.press('Enter');
    await page.getByRole('row', { name: 'app: folder' }).waitFor();
  },

  /** With an even number of voters, the server would only remove the member. */
  async replacementByVoter({ page, ownCluster }) {
    const { members: [member, second] } = await ownCluster(STABLE_LEADER);
    let isSent = false;
    page.on('request', request => (isSent ||= request.url().includes('members/replace')));
    await open(page, member, '#/cluster');
    await button(page, 'Replace… node3').click();
    await dialog(page).getByLabel('Peer URL').fill(`http://127.0.0.1:${second.port + 1}/`);
    await dialog(page).getByRole('button', { name: 'Replace', exact: true }).click();
    await shows(dialog(page), 'belongs to member 2');
    assert.equal(isSent, false);
  },

  /** The progress of a membership change stays until its result. */
  async slowTransfer({ page, ownCluster }) {
    const { members: [member] } = await ownCluster(STABLE_LEADER);
    const request = await hold(page, /\/leader\?/);
    await page.clock.install();
    await open(page, member, '#/cluster');
    await button(page, 'Transfer leadership').first().click();
    await button(dialog(page), 'Transfer leadership').click();
    await request.requested();
    await page.clock.fastForward(20000);
    assert.match(await page.locator('.notifications').textContent(), /Leadership transfer to .*…/);
    request.release();
    await shows(page.locator('.notifications'), 'done.');
    assert.doesNotMatch(await page.locator('.notifications').textContent(), /…/);
  },

  /** The leader crashes between two transactions of an Undo. Each key is restored once. */
  async undoDuringFailover({ page, ownCluster }) {
    const cluster = await ownCluster();
    const leader = await cluster.leader();
    const member = cluster.members.find(other => other !== leader);
    await load(member, 'app/', 250, 'old');
    await deleteFolder(page, member, 'app/');
    await shows(page, 'Deleted 250 of 250 keys');
    let transactions = 0;
    await page.route('**/v1/txn', async route => {
      if (++transactions === 2) await leader.kill();
      await route.continue();
    });
    await button(page, 'Undo').click();
    await page.locator('.notifications').getByText('Restored 250 of 250 keys.').waitFor({ timeout: 60000 });
    const { kvs } = await (await send(`${member.url}/v1/kv?prefix=app/`)).json();
    assert.deepEqual(kvs.map(kv => `${kv.value} ${kv.version}`), Array(250).fill('old 1'));
  },

  /** Errors that the API words for other clients are reported in the terms of the action. */
  async repeatedActions({ page, alone }) {
    const member = await alone();
    const { fencing_token } = await (await send(`${member.url}/v1/locks/job?ttl=1h`, { method: 'POST' })).json();
    await open(page, member, '#/locks');
    await button(page, 'Release').click();
    await send(`${member.url}/v1/locks/job?fencing_token=${fencing_token}`, { method: 'DELETE' });
    await button(dialog(page), 'Release').click();
    await shows(dialog(page), 'This client no longer holds the lock');
    await button(dialog(page), 'Cancel').click();

    await open(page, member, '#/cluster');
    for (const result of ['History compacted to revision', 'The history is already compacted']) {
      await button(page, 'Compact history').click();
      await button(dialog(page), 'Compact').click();
      await shows(page, result);
    }
  },

  /** A browser resolves the names `.` and `..` to other routes, so no request is sent. */
  async dotNames({ page, alone }) {
    const member = await alone();
    await open(page, member, '#/users');
    await button(page, 'Add user').click();
    await dialog(page).getByLabel('Name', { exact: true }).fill('..');
    await button(dialog(page), 'Save').click();
    await shows(dialog(page), 'A browser cannot request the name “..”');
    await button(dialog(page), 'Cancel').click();
    await open(page, member, '#/new/.');
    await button(page, 'Save as a new key').click();
    await shows(page, 'Not saved: A browser cannot request the name “.”');
  },

  /** Names that differ in invisible characters look different, and the name on the screen confirms a deletion. */
  async invisibleCharacters({ page, alone }) {
    const member = await alone();
    const folders = [['a b/', 'a b/', 'a b/'], ['a  b/', 'a␣␣b/', 'a  b/'], [' a/', '␣a/', '␣a/'], ['a /', 'a␣/', 'a /'], ['e\u0301/', 'e\u0301/', '\u00e9/'],
      ['a\u00a0b/', 'a\\u{a0}b/', 'a\\u{a0}b/']];
    for (const [name] of folders) await put(member, `${encodeURIComponent(name)}key`, '');
    for (const [name, shown, typed] of folders) {
      await open(page, member, '');
      await tree(page).getByRole('button', { name: shown, exact: true }).waitFor();
      await deleteFolder(page, member, name, typed);
      await until(`the deletion of ${shown}`, async () => !await read(member, `${encodeURIComponent(name)}key`));
    }
    for (const value of ['a\r\nb\r\n', 'a\nb\n']) await put(member, 'lines', value);
    await open(page, member, '#/history/lines');
    await shows(page.locator('.diff'), 'Line endings change from CRLF to LF');
    await page.getByRole('searchbox').fill('lines ');
    await page.keyboard.press('Enter');
    await shows(page, /Searched all .* 1 found/);
  },

  /** A plus sign is no space in any request or command. */
  async plusSign({ page, alone }) {
    const member = await alone();
    for (const key of ['a%2Bb/c%2Bd', 'a%20b/c%20d']) await put(member, key, `value of ${key}`);
    await page.context().grantPermissions(['clipboard-read', 'clipboard-write']);
    await open(page, member, '#/folder/a+b/');
    await page.getByRole('row', { name: 'c+d value of a%2Bb/c%2Bd' }).getByRole('link').click();
    await arrives(page, /#\/value\//);
    await button(page, 'Copy as curl').click();
    await shows(page, 'Copied the command.');
    assert.equal(await page.evaluate(() => navigator.clipboard.readText()), `curl '${member.url}/v1/kv/a%2Bb/c%2Bd'`);
    await deleteFolder(page, member, 'a+b/');
    await shows(page, 'Deleted 1 of 1 key');
    assert.equal(metcd(member, 'ls', '').trim(), 'a b/c d');
  },

  /** The login page of a gateway is no success, for a write, for a read and for `follow`. */
  async gateway({ page, alone }) {
    const member = await alone();
    await send(`${member.url}/v1/auth/users/alice`, { method: 'PUT', body: '{}' });
    await open(page, member, '#/users');
    await button(page, 'Remove… alice').click();
    await dialog(page).getByRole('textbox').fill('alice');
    await page.route('**/v1/**', route => route.fulfill({ contentType: 'application/json', body: '{"kvs":[],"revision":1}' }));
    await button(dialog(page), 'Remove').click();
    await shows(dialog(page), 'The response is not from metcd');
    await button(dialog(page), 'Cancel').click();
    await open(page, member, '#/value/key');
    await shows(page.getByRole('main'), 'The response is not from metcd');
    assert.match(await page.evaluate(async () => {
      const { follow } = await import('/ui/metcd.js');
      const stop = new AbortController();
      let result = 'a copy';
      const onRetry = error => {
        result = error.message;
        stop.abort();
      };
      await follow('', { signal: stop.signal, onRetry }).next();
      return result;
    }), /is not from metcd/);
  },
};
