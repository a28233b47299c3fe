// Journeys in which a login starts under difficult conditions, or is closed.

import assert from 'node:assert/strict';

import { area, arrives, button, enableUsers, hold, knowsMembers, logIn, open, PASSWORD, put, shows, STABLE_LEADER, startWithUsers, tree } from './helpers.mjs';
import { until } from './members.mjs';

/** Each key, value, name and input of the first user contains this text. */
const SECRET = 'hush';
const USER = `${SECRET}-user`;
const KEY = `${SECRET}/${SECRET}-key`;

/**
 * Returns the document, its inputs, the URL and the browser's storage as text.
 * @param {any} page
 * @returns {Promise<string>}
 */
const traces = page => page.evaluate(() => JSON.stringify([
  document.documentElement.outerHTML, [...document.querySelectorAll('input, textarea')].map(input => input.value),
  location.href, history.state, { ...sessionStorage }, { ...localStorage },
]));

/** @param {any} page */
const loginDialog = page => page.getByRole('dialog', { name: 'Log in' });

/**
 * @param {any} page
 * @param {string} situation
 */
async function assertNoTraces(page, situation) {
  // Only a later login may have a token.
  const secrets = await button(page, 'Log out').count() > 0 ? SECRET : `${SECRET}|mct_`;
  assert.deepEqual((await traces(page)).match(new RegExp(`.{0,40}(${secrets}).{0,40}`, 'g')), null, situation);
}

/**
 * Starts a member with the administrator `USER`, and with bob, who can read only `team/`.
 * @param {Function} start
 */
async function startWithSecret(start) {
  const started = await startWithUsers(start);
  const { auth, as, root } = started;
  await as(root, 'PUT', `/${KEY}?ttl=1h`, `${SECRET}-value`);
  await as(root, 'POST', `/v1/locks/${SECRET}-lock?ttl=1h`);
  await auth('PUT', `/roles/${SECRET}-role`, { permissions: [] });
  await auth('PUT', `/users/${USER}`, { roles: ['root'], password: PASSWORD });
  await auth('PUT', '/roles/team', { permissions: [{ access: 'readwrite', prefix: 'team/' }] });
  await auth('PUT', '/users/bob', { roles: ['team'], password: PASSWORD });
  const logins = async () => (await auth('GET', '/tokens')).tokens.filter(({ user }) => user === USER);
  const revoke = async () => {
    for (const { id } of await logins()) await auth('DELETE', `/tokens/${id}`);
  };
  return { ...started, logins, revoke };
}

/**
 * @param {any} page
 * @param {{url: string}} member
 */
async function startEditing(page, member) {
  await open(page, member, `#/edit/${KEY}`);
  await logIn(page, USER);
  await button(page, 'Save over').waitFor();
  await area(page).fill(`${SECRET}-edit`);
}

/** Each view, with a text that shows that it has loaded. */
const VIEWS = {
  keys: `${SECRET}/`, [`folder/${SECRET}/`]: `${SECRET}-value`, [`value/${KEY}`]: `${SECRET}-value`, [`edit/${KEY}`]: 'Save over', [`new/${SECRET}/`]: 'Save as',
  [`history/${KEY}`]: `${SECRET}-value`, 'revision/3': `${SECRET}-value`, [`find/${SECRET}`]: KEY, [`locks/${SECRET}`]: 'holder', leases: KEY, [`usage/${SECRET}/`]: `${SECRET}-key`,
  users: USER, roles: `${SECRET}-role`, [`tokens?user=${USER}`]: 'this session', cluster: 'Tolerates',
};

/**
 * Returns a journey that closes a login in each view, and finds no trace of it.
 * @param {(page: any, server: any) => Promise<any>} close
 */
const inEachView = close => async ({ page, alone }) => {
  const server = await startWithSecret(alone);
  const { member } = server;
  await open(page, member, '');
  for (const [view, text] of Object.entries(VIEWS)) {
    await logIn(page, USER);
    await open(page, member, `#/${view}`);
    await shows(page.getByRole('main'), text);
    await page.getByRole('searchbox').fill(SECRET);
    await page.evaluate(async text => (await import('/ui/dom.js')).report(text, ''), SECRET);
    await close(page, server);
    await loginDialog(page).waitFor();
    await assertNoTraces(page, view);
    await page.unrouteAll({ behavior: 'ignoreErrors' });
  }
  await logIn(page, 'bob');
  await tree(page).getByRole('button', { name: 'team/' }).waitFor();
  await assertNoTraces(page, 'after the next login');
};

export const logins = {
  tracesAfterLogout: inEachView(page => button(page, 'Log out').click()),

  tracesAfterRevocation: inEachView((_, { revoke }) => revoke()),

  tracesAfterPasswordChange: inEachView((_, { auth }) => auth('PATCH', `/users/${USER}`, { password: PASSWORD })),

  /** A short TTL could expire before the view has loaded. A token that expires therefore replaces the token of the tab afterwards. */
  tracesAfterExpiry: inEachView(async (page, { auth }) => {
    const { token } = await auth('POST', '/tokens', { user: USER, ttl: '200ms' });
    await page.route('**/status*', route => {
      const headers = route.request().headers();
      return route.continue(headers.authorization ? { headers: { ...headers, authorization: `Bearer ${token}` } } : {});
    });
  }),

  /** A logout asks about an unsaved edit. Neither the next user nor the button Back gets that edit or its key. */
  async logoutWithEdit({ page, alone }) {
    const { member } = await startWithSecret(alone);
    await startEditing(page, member);
    await button(page, 'Log out').click();
    await button(page.getByRole('dialog'), 'Stay').click();
    assert.equal(await area(page).inputValue(), `${SECRET}-edit`);
    await page.getByRole('link', { name: 'Cancel' }).click();
    await button(page.getByRole('dialog'), 'Leave').click();
    await page.getByRole('link', { name: 'Edit' }).click();
    await button(page, 'Save over').waitFor();
    await area(page).fill(`${SECRET}-edit`);
    await button(page, 'Log out').click();
    await button(page.getByRole('dialog'), 'Log out').click();
    await logIn(page, 'bob');
    await assertNoTraces(page, 'after the next login');
    await page.goBack();
    await until('a URL without the key', async () => !(await traces(page)).includes(SECRET));
  },

  /** After a logout on a second member, the button Back finds no login on the first one, however the user has left it. */
  async logoutOnOtherMember({ page, ownCluster }) {
    const { members: [member, second] } = await ownCluster(STABLE_LEADER);
    const { logins } = await startWithSecret(() => member);
    const follow = name => () => page.getByRole('link', { name, exact: true }).click();
    const routes = {
      'a link': follow(second.url),
      'the address bar': () => page.goto(`${second.url}/ui#/cluster`),
    };
    await open(page, member, '');
    for (const [route, leave] of Object.entries(routes)) {
      await logIn(page, USER);
      await open(page, member, `#/value/${KEY}`);
      await shows(page, `${SECRET}-value`);
      await open(page, member, '#/cluster');
      await leave();
      await arrives(page, `${second.url}/ui#/cluster`);
      await logIn(page, USER);
      await button(page, 'Log out').click();
      await loginDialog(page).waitFor();
      if (route === 'a link') assert.deepEqual(await logins(), []);
      for (let steps = 0; steps < 2; steps++) {
        await page.goBack();
        await loginDialog(page).waitFor();
        await until(`a URL without the key after ${route}`, () => !page.url().includes(SECRET));
        await assertNoTraces(page, route);
      }
      assert.ok(page.url().startsWith(member.url));
    }

    // The banner of an outage also has links.
    await logIn(page, USER);
    await knowsMembers(page);
    await member.kill();
    await follow('node2')();
    await arrives(page, url => url.origin === second.url);
    member.start();
    await member.ready();
    await open(page, member, '');
    await loginDialog(page).waitFor();
    await assertNoTraces(page, 'after an outage');
  },

  /** An editor from before authentication was enabled does not survive a login. */
  async editorBeforeAuthentication({ page, alone }) {
    const member = await alone();
    await put(member, 'key', `${SECRET}-value`);
    await open(page, member, '#/edit/key');
    await button(page, 'Save over').waitFor();
    await area(page).fill(`${SECRET}-edit`);
    await startWithSecret(() => member);
    await loginDialog(page).waitFor();
    const warning = await loginDialog(page).textContent();
    await logIn(page, 'bob');
    await tree(page).getByRole('button', { name: 'team/' }).waitFor();
    await assertNoTraces(page, 'after the login');
    assert.match(warning, /A login discards your unsaved edit/);
  },

  /** An interrupted edit is hidden with all other data, and the dialog gives the reason. Another user does not get the edit. */
  async interruptedEdit({ page, alone }) {
    const { member, revoke } = await startWithSecret(alone);
    await startEditing(page, member);
    await button(page, 'Keyboard shortcuts').click();
    await revoke();
    await shows(loginDialog(page), /expired or was revoked.*unsaved edit/);
    await button(loginDialog(page), 'Cancel').click();
    await page.keyboard.press('Control+Enter');
    await assertNoTraces(page, 'without a login');
    await button(page, 'Log in').click();
    await logIn(page, 'bob');
    await tree(page).getByRole('button', { name: 'team/' }).waitFor();
    await assertNoTraces(page, 'after the next login');
  },

  /** After a revocation, neither the data nor a verdict on the cluster stays behind the dialog. */
  async cancelledLogin({ page, alone }) {
    const { member, auth } = await startWithSecret(alone);
    await open(page, member, '#/cluster');
    await logIn(page, USER);
    await shows(page, 'Tolerates');
    await auth('PATCH', `/users/${USER}`, { password: 'another password' });
    await shows(loginDialog(page), 'expired or was revoked');
    await button(loginDialog(page), 'Cancel').click();
    await shows(page, 'Login required');
    assert.doesNotMatch(await traces(page), /Tolerates|voter/);
  },

  /** A page from the back/forward cache can belong to a closed login. Its reload is no question that the next user could decline. */
  async cachedPage({ page, alone }) {
    const { member } = await startWithSecret(alone);
    await startEditing(page, member);
    const remains = await page.evaluate(() => {
      dispatchEvent(new PageTransitionEvent('pageshow', { persisted: true }));
      const isReloadFree = dispatchEvent(new Event('beforeunload', { cancelable: true }));
      return { isReloadFree, editors: document.querySelectorAll('textarea').length };
    });
    assert.deepEqual(remains, { isReloadFree: true, editors: 0 });
  },

  /** The next dialog reports a deletion that a revocation has interrupted, without its prefix. */
  async interruptedDeletion({ page, alone }) {
    const { member, revoke } = await startWithSecret(alone);
    await open(page, member, `#/folder/${SECRET}/`);
    await logIn(page, USER);
    const deletion = await hold(page, '**/v1/txn*');
    await button(page, 'Delete folder').click();
    await page.getByRole('dialog').getByRole('textbox').fill(`${SECRET}/`);
    await button(page.getByRole('dialog'), 'Delete').click();
    await deletion.requested();
    await revoke();
    await shows(loginDialog(page), 'A deletion or an Undo was interrupted');
    await assertNoTraces(page, 'after the revocation');
  },

  /** A login whose response arrives after Cancel is revoked. */
  async cancelDuringLogin({ page, alone }) {
    const { member, logins } = await startWithSecret(alone);
    await open(page, member, '');
    const login = await hold(page, '**/v1/auth/login*');
    await page.getByLabel('User name').fill(USER);
    await page.getByLabel('Password or token').fill(PASSWORD);
    await button(loginDialog(page), 'Log in').click();
    await login.requested();
    await button(loginDialog(page), 'Cancel').click();
    const revocation = page.waitForResponse(response => response.request().method() === 'DELETE');
    login.release();
    await revocation;
    assert.deepEqual(await logins(), []);
    await assertNoTraces(page, 'after Cancel');
  },

  /** A logout aborts the download of a snapshot. */
  async logoutDuringDownload({ page, alone }) {
    const { member } = await startWithSecret(alone);
    await open(page, member, '#/cluster');
    await logIn(page, USER);
    let snapshot;
    await page.route('**/v1/snapshot', route => (snapshot = route.request()));
    // The download must stop before the revocation, which can take seconds.
    const revocation = await hold(page, '**/v1/auth/tokens/*');
    await button(page, 'Download snapshot').click();
    await until('the download', () => snapshot);
    await button(page, 'Log out').click();
    await until('the abort', () => snapshot.failure(), 10000);
    await assertNoTraces(page, 'during the revocation');
    revocation.release();
    await loginDialog(page).waitFor();
  },

  /** A logout reports a token that it could not revoke, and can retry. */
  async logoutWithoutMember({ page, alone }) {
    const { member, logins } = await startWithSecret(alone);
    await open(page, member, `#/value/${KEY}`);
    await logIn(page, USER);
    await shows(page, `${SECRET}-value`);
    await member.kill();
    await button(page, 'Log out').click();
    await shows(page, /could not be revoked.*metcd token remove \d+/);
    await assertNoTraces(page, 'without a member');
    member.start();
    await member.ready();
    assert.equal((await logins()).length, 1);
    await button(page, 'Retry').click();
    await loginDialog(page).waitFor();
    assert.deepEqual(await logins(), []);
  },

  /** The dialog promises no revocation by closing the tab. It explains a malformed token, and keeps the spaces of a name. */
  async loginDialog({ page, alone }) {
    const { member, auth } = await startWithUsers(alone);
    await auth('PUT', '/users/dave%20', { roles: ['root'], password: PASSWORD });
    await open(page, member, '');
    await shows(loginDialog(page), 'Closing this tab does not revoke');
    await page.getByLabel('Password or token').fill('mct_1_€');
    await button(loginDialog(page), 'Log in').click();
    await shows(loginDialog(page), 'This is not a token');
    await logIn(page, 'dave ');
    await shows(page.getByRole('banner'), 'dave␣');
  },

  /** Without a quorum, a token logs in and can save a snapshot. The error of a password advises a token. */
  async loginWithoutQuorum({ page, ownCluster }) {
    const { members: [member, ...others] } = await ownCluster();
    await put(member, 'key', 'value');
    const { root } = await enableUsers(member);
    await Promise.all(others.map(other => other.kill()));
    await open(page, member, '#/cluster');
    await logIn(page, '', root);
    await page.locator('.verdict', { hasText: 'No leader' }).waitFor();
    await button(page, 'Download snapshot').click();
    await shows(page, /Saved metcd-.* recent writes may be missing/);
    await button(page, 'Log out').click();
    await page.getByLabel('User name').fill('alice');
    await page.getByLabel('Password or token').fill(PASSWORD);
    await button(loginDialog(page), 'Log in').click();
    await shows(loginDialog(page), 'Log in with a token');
  },

  /** A password login over TLS can write, and its logout revokes the token. */
  async passwordOverTls({ page, secure }) {
    const server = await secure();
    await open(page, server, '#/users');
    await logIn(page, '', server.token);
    await button(page, 'Add user').click();
    await page.getByLabel('Name', { exact: true }).fill('alice');
    await page.getByRole('checkbox', { name: 'root' }).check();
    await page.getByLabel('Password').fill(PASSWORD);
    await button(page.getByRole('dialog'), 'Save').click();
    await shows(page, 'Saved the user alice.');
    await button(page, 'Log out').click();
    await logIn(page);
    await open(page, server, '#/new/key');
    await area(page).fill('value');
    await button(page, 'Save as a new key').click();
    await shows(page, /by alice/);
    assert.match(server.run('token', 'list'), /alice/);
    await button(page, 'Log out').click();
    await loginDialog(page).waitFor();
    assert.doesNotMatch(server.run('token', 'list'), /alice/);
  },
};
