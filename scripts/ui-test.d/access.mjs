// Journeys of administrators and of users with limited permissions.

import assert from 'node:assert/strict';

import { button, logIn, open, PASSWORD, shows, startWithUsers, tree } from './helpers.mjs';
import { until } from './members.mjs';

const MARKUP = '<img src=x onerror=alert(1)>';
const confirm = (page, name) => page.getByRole('dialog').getByRole('button', { name, exact: true }).click();
const errors = page => page.locator('.error').filter({ hasText: /./ }).allTextContents();

export const access = {
  /** A role, a user and a token that are created in the web UI work, until they are removed. Their names stay text. */
  async administration({ page, alone }) {
    const { member, auth, as } = await startWithUsers(alone);
    const dialog = page.getByRole('dialog');
    const [role, user] = [`app/${MARKUP}`, 'bob?#&=1'];
    await open(page, member, '#/roles');
    await logIn(page);
    await button(page, 'Add role').click();
    await dialog.getByLabel('Name').fill(role);
    await confirm(page, 'Save');
    assert.equal(await dialog.locator('input:invalid').count(), 1, 'an empty prefix must not grant all keys');
    await dialog.getByLabel('Prefix or key').fill('app/');
    await dialog.getByLabel('Access').selectOption('readwrite');
    await confirm(page, 'Save');
    await page.getByRole('row', { name: role }).getByText('readwrite on the prefix app/').waitFor();

    await page.getByRole('link', { name: 'Users' }).click();
    await button(page, 'Add user').click();
    await dialog.getByLabel('Name', { exact: true }).fill('alice');
    await dialog.getByLabel(role).check();
    await confirm(page, 'Save');
    await shows(dialog, 'already in use');
    assert.deepEqual((await auth('GET', '/users/alice')).roles, ['root']);
    await dialog.getByLabel('Name', { exact: true }).fill(user);
    await confirm(page, 'Save');
    await page.getByRole('row', { name: user }).getByRole('link', { name: '0 tokens' }).click();
    await button(page, 'New token').click();
    await shows(dialog, 'revoked when you log out');
    await dialog.getByLabel('Label').fill(MARKUP);
    await confirm(page, 'Create');
    const token = await dialog.locator('pre').textContent();
    await confirm(page, 'Close');
    await page.getByRole('cell', { name: MARKUP }).waitFor();
    assert.equal(await page.locator('img').count(), 0);
    assert.ok(!(await page.content()).includes(token), 'a token is shown once');
    const write = async key => (await as(token, 'PUT', `/${key}`, 'x')).status;
    assert.deepEqual([await write('app/a'), await write('other')], [201, 403]);
    await button(page, 'Revoke… token').click();
    await confirm(page, 'Revoke');
    await shows(page, 'No tokens.');
    assert.equal(await write('app/a'), 401);

    for (const [tab, name] of [['Users', user], ['Roles', role]]) {
      await page.getByRole('link', { name: tab, exact: true }).click();
      await button(page, `Remove… ${name}`).click();
      await dialog.getByRole('textbox').fill(name);
      await confirm(page, 'Remove');
      await shows(page, /Removed the/);
      await until('the removal', async () => (await auth('GET', `/${tab.toLowerCase()}`))[tab.toLowerCase()].every(other => other.name !== name));
    }
  },

  /** An edit keeps the permissions that the dialog cannot change, and the password. It overwrites no concurrent change. */
  async roleEdit({ page, alone }) {
    const { member, auth, as } = await startWithUsers(alone);
    const dialog = page.getByRole('dialog');
    const permissions = [{ access: 'read', prefix_base64: '/w==' }, { access: 'read', start: 'a', end: 'c' }, { access: 'write', key: 'k\n' }, { access: 'read', prefix: '' }];
    const stored = async () => new Set((await auth('GET', '/roles/odd')).permissions);
    await auth('PUT', '/roles/odd', { permissions });
    await open(page, member, '#/roles');
    await logIn(page);
    await button(page, 'Edit… odd').click();
    await button(dialog, 'Add permission').click();
    await page.keyboard.type('new/');
    await confirm(page, 'Save');
    await shows(page, 'Saved the role odd.');
    assert.deepEqual(await stored(), new Set([...permissions, { access: 'read', prefix: 'new/' }]));

    await button(page, 'Edit… odd').click();
    await dialog.waitFor();
    await auth('PUT', '/roles/odd', { permissions: [] });
    await confirm(page, 'Save');
    await shows(dialog, 'changed or removed in the meantime');
    assert.equal((await stored()).size, 0);
    await confirm(page, 'Cancel');

    await page.getByRole('link', { name: 'Users' }).click();
    await button(page, 'Edit… alice').click();
    await dialog.getByLabel('odd').check();
    await confirm(page, 'Save');
    await shows(page, 'Saved the user alice.');
    assert.deepEqual(new Set((await auth('GET', '/users/alice')).roles), new Set(['odd', 'root']));
    assert.equal((await as('', 'POST', '/v1/auth/login', JSON.stringify({ user: 'alice', password: PASSWORD }))).status, 201);
  },

  /** All permissions on the same keys are one row, in any spelling. Lowering, replacing or removing it leaves none of them. */
  async sameKeys({ page, alone }) {
    const { member, auth } = await startWithUsers(alone);
    const dialog = page.getByRole('dialog');
    const ofEtcdctl = { access: 'readwrite', start: '\0' };
    const split = ['read', 'write'].map(access => ({ access, prefix: 'app/' }));
    const readAll = { access: 'read', prefix: '' };
    const lower = () => dialog.getByLabel('Access').selectOption('read');
    const remove = () => button(dialog, 'Remove this permission').click();
    const addReadAll = async () => {
      await button(dialog, 'Add permission').click();
      await dialog.getByLabel('Scope').last().selectOption('all keys');
    };
    await open(page, member, '#/roles');
    await logIn(page);
    for (const [number, [permissions, edit, expected]] of [
      [[ofEtcdctl], lower, [readAll]],
      [[ofEtcdctl, readAll], lower, [readAll]],
      [split, lower, [split[0]]],
      [[ofEtcdctl, ...split], addReadAll, [...split, readAll]],
      [[ofEtcdctl, readAll], remove, []],
      [[{ access: 'write', start: '', end: '\x01' }, { access: 'read', prefix: '\0' }], remove, []],
      [[ofEtcdctl, readAll], () => dialog.waitFor(), [ofEtcdctl, readAll]],
    ].entries()) {
      const name = `same${number}`;
      await auth('PUT', `/roles/${name}`, { permissions });
      await page.reload();
      await button(page, `Edit… ${name}`).click();
      await edit();
      await confirm(page, 'Save');
      await shows(page, `Saved the role ${name}.`);
      assert.deepEqual((await auth('GET', `/roles/${name}`)).permissions, expected, name);
    }
  },

  /** A limited user starts at a readable prefix, sees full key names, and meets no permission error. */
  async limited({ page, alone }) {
    const { member, auth, root, as } = await startWithUsers(alone);
    for (const key of ['team/app/x', 'team/app/sub/y', 'web/z', 'single', 'single-not', 'range-b']) await as(root, 'PUT', `/${key}`, `value of ${key}`);
    const grant = permissions => auth('PUT', '/roles/app', { permissions });
    await grant([{ access: 'readwrite', prefix: 'team/app/' }, { access: 'read', prefix: 'team/app/sub/' }, { access: 'write', prefix: 'inbox/' }]);
    await auth('PUT', '/users/bob', { roles: ['app'], password: PASSWORD });
    const denied = [];
    page.on('response', response => response.status() === 403 && denied.push(response.url()));
    await page.goto(member.url);
    await shows(page, 'Login required');
    await logIn(page, 'bob');
    await page.getByRole('banner').getByText('bob').waitFor();
    await page.getByRole('heading', { name: /team\/ ?app\// }).waitFor();
    await shows(page, '2 keys');
    await tree(page).getByRole('button', { name: 'team/app/' }).waitFor();
    await as(root, 'PUT', '/team/app/live', '');
    await tree(page).getByRole('link', { name: 'live' }).waitFor();
    await page.getByRole('heading').getByRole('link', { name: 'team/' }).click();
    await shows(page, 'Your roles can read:');
    await page.getByRole('searchbox').fill('sub');
    await page.keyboard.press('Enter');
    await shows(page, /Searched all 3 keys, 1 found/);
    for (const [tab, text] of [['Locks', '0 held'], ['Usage', '3 keys'], ['Access', 'readwrite on the prefix team/app/'], ['Cluster', 'Tolerates no failure']]) {
      await page.getByRole('link', { name: tab }).click();
      await shows(page, text);
      assert.deepEqual(await errors(page), [], tab);
    }
    assert.equal(await page.getByText(/^(Add member|Remove|Download snapshot|Leases)/).filter({ visible: true }).count(), 0);

    await grant([{ access: 'read', prefix: 'web/' }, { access: 'read', prefix: 'team/' }, { access: 'read', key: 'single' }, { access: 'read', start: 'range-a', end: 'range-c' }]);
    await page.goto(`${member.url}/ui`);
    await tree(page).getByRole('link', { name: 'single' }).click();
    await shows(page, 'value of single');
    assert.deepEqual(await tree(page).locator('.rows > ul > li > .row').allTextContents(), ['team/', 'web/', 'range-b', 'single']);
    await as(root, 'PUT', '/single', 'changed');
    await shows(page, 'changed');
    assert.deepEqual(denied, []);

    await grant([]);
    await page.goto(`${member.url}/ui`);
    await shows(page, 'Your roles can read no keys');
    assert.deepEqual(await errors(page), []);

    await grant([{ access: 'read', prefix: 'web/' }]);
    await auth('PUT', '/users/anonymous', { roles: ['app'] });
    await button(page, 'Log out').click();
    await shows(page, 'You have logged out.');
    await shows(page, 'search for a prefix that the user anonymous can read');
    await page.getByRole('searchbox').fill('web/');
    await page.keyboard.press('Enter');
    await page.getByRole('link', { name: 'web/z' }).click();
    await shows(page, 'value of web/z');
    await grant([{ access: 'read', prefix: '' }]);
    await page.reload();
    await tree(page).getByRole('link', { name: 'greeting' }).waitFor();
    assert.equal(await button(page, 'Log in').count(), 1, 'a button, and no dialog');
  },
};
