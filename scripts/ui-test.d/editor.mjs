// Journeys in the editor with slow responses and late browser events.

import assert from 'node:assert/strict';

import { area, arrives, button, grant, hold, load, logIn, open, PASSWORD, put, read, send, shows, startWithUsers } from './helpers.mjs';
import { until } from './members.mjs';

const upload = (page, buffer) => page.getByLabel('File to upload').setInputFiles({ name: 'x', mimeType: '', buffer });

async function startEditing(page, member, key, value) {
  await put(member, key, value);
  await open(page, member, `#/edit/${key}`);
  await button(page, 'Save over').waitFor();
}

/** Saves, and returns the stored key. */
async function save(page, member, key) {
  await page.keyboard.press('Control+Enter');
  await arrives(page, /#\/value\//);
  return read(member, key);
}

export const editor = {
  /** The conflict and the merge include the text that was typed after the conflict appeared. */
  async typingAfterConflict({ page, cluster: { members: [member] } }) {
    await startEditing(page, member, 'typing', 'a=1\nb=2\n');
    await area(page).press('Control+End');
    await page.keyboard.type('timeout=3');
    await put(member, 'typing', 'a=9\nb=2\n');
    await shows(page, 'Conflict: the key was modified');
    await page.keyboard.type('000');
    await shows(page.locator('.conflict'), 'timeout=3000');
    await button(page, 'Merge').click();
    assert.equal(await page.locator('details pre').textContent(), 'a=1\nb=2\ntimeout=3000');
    assert.equal((await save(page, member, 'typing')).value, 'a=9\nb=2\ntimeout=3000');
  },

  /** An uploaded UTF-16 file survives "Format JSON" and two conflicts. */
  async binaryEdit({ page, cluster: { members: [member] } }) {
    const file = Buffer.from('\ufeff{}', 'utf16le');
    await startEditing(page, member, 'utf-16', '{"a":1}');
    await upload(page, file);
    await shows(page, 'This value is binary');
    await button(page, 'Format JSON').click();
    await shows(page, 'Not formatted');
    for (const resolution of ['Keep theirs', 'Keep mine']) {
      await put(member, 'utf-16', resolution);
      await button(page, resolution).click();
    }
    await page.getByText('Your original edit').click();
    await button(page, 'Restore my edit').click();
    assert.equal((await save(page, member, 'utf-16')).value_base64, file.toString('base64'));
  },

  /** "Keep mine" applies to one name, even if another key has the same revision. */
  async renameAfterConflict({ page, cluster: { members: [member] } }) {
    await load(member, 'imported/', 2, 'theirs');
    await open(page, member, '#/new/imported/0');
    await area(page).fill('mine');
    await button(page, 'Save as a new key').click();
    await button(page, 'Keep mine').click();
    await page.getByLabel('Key', { exact: true }).fill('imported/1');
    await page.keyboard.press('Control+Enter');
    await shows(page, 'Conflict: the key already exists');
    assert.equal((await read(member, 'imported/1')).value, 'theirs');
  },

  /** During a slow save, no control accepts input. */
  async inputDuringSave({ page, cluster: { members: [member] } }) {
    const request = await hold(page, `${member.url}/v1/kv/slow-save`);
    await open(page, member, '#/new/slow-save');
    await area(page).fill('shown');
    await page.keyboard.press('Control+Enter');
    await request.requested();
    await page.keyboard.type(' later');
    assert.equal(await area(page).inputValue(), 'shown');
    assert.equal(await page.locator('main form :is(input, textarea, select, button):enabled:not([readonly])').count(), 0);
    request.release();
    await arrives(page, /#\/value\/slow-save/);
    assert.equal((await read(member, 'slow-save')).value, 'shown');
  },

  /** A changed expiry is unsaved input. An invalid TTL blocks the save only while it is selected. */
  async editedExpiry({ page, cluster: { members: [member] } }) {
    await startEditing(page, member, 'edited-expiry', '{"a":1}\r\n');
    const expires = page.getByRole('combobox', { name: 'Expires' });
    await expires.selectOption('ttl');
    await page.getByLabel('Seconds', { exact: true }).fill('0');
    await page.getByRole('link', { name: 'Cancel' }).click();
    await button(page.getByRole('dialog'), 'Stay').click();
    await expires.selectOption('never');
    await button(page, 'Format JSON').click();
    assert.equal((await save(page, member, 'edited-expiry')).value, '{\r\n  "a": 1\r\n}');
  },

  /** A save before the editor has loaded neither removes the TTL nor restores an empty value. */
  async earlySave({ page, cluster: { members: [member] } }) {
    await put(member, 'early/ttl', 'kept', '?ttl=1h');
    const revision = (await put(member, 'early/deleted', 'kept')).headers.get('metcd-revision');
    await send(`${member.url}/v1/kv/early/deleted`, { method: 'DELETE' });
    for (const [key, query, slow] of [['ttl', '', /\/v1\/leases\//], ['deleted', `?from=${revision}`, /deleted\?revision=/]]) {
      const request = await hold(page, slow);
      await open(page, member, `#/edit/early/${key}${query}`);
      await request.requested();
      await page.keyboard.press('Control+Enter');
      request.release();
      await shows(page.getByRole('main'), /Unsaved changes|since revision/);
      await page.keyboard.press('Control+Enter');
      await arrives(page, /#\/value\/early/);
    }
    const [withTtl, restored] = [await read(member, 'early/ttl'), await read(member, 'early/deleted')];
    assert.deepEqual({ hasTtl: Boolean(withTtl.lease), restored: restored.value }, { hasTtl: true, restored: 'kept' });
  },

  /** If the lease of a key cannot be read, a save does not detach the key. */
  async unreadableLease({ page, alone }) {
    const { member, auth, root, as } = await startWithUsers(alone);
    const { id } = await (await as(root, 'POST', '/v1/leases', '{"ttl":3600}')).json();
    for (const key of ['app/port', 'secret']) await as(root, 'PUT', `/${key}?lease=${id}`, 'before');
    await auth('PUT', '/roles/app', { permissions: [{ access: 'read', prefix: 'app/' }, { access: 'write', prefix: '' }] });
    await auth('PUT', '/users/bob', { roles: ['app'], password: PASSWORD });
    await open(page, member, '#/edit/app/port');
    await logIn(page, 'bob');
    await button(page, 'Save over').click();
    await arrives(page, /#\/value\/app/);
    await shows(page, `2 versions since revision 3 · attached to lease ${id}`);

    await page.route(/\/v1\/leases\//, route => route.abort());
    await open(page, member, '#/edit/app/port');
    await shows(page.getByRole('main'), 'The member is unreachable.');
    assert.equal(await button(page, 'Save').count(), 0);
  },

  /** A change of the key while the editor loads is a conflict with the loaded version. */
  async earlyChange({ page, cluster: { members: [member] } }) {
    const revision = (await put(member, 'early-change', 'before', '?ttl=1h')).headers.get('metcd-revision');
    const request = await hold(page, /\/v1\/leases\//);
    await open(page, member, '#/edit/early-change');
    await request.requested();
    await put(member, 'early-change', 'theirs');
    // The tree shows this key after the editor has received the change.
    await put(member, 'early-marker', '');
    await shows(page, 'early-marker');
    request.release();
    await shows(page, `Changes since revision ${revision}`);
    await button(page, 'Merge').press('Enter');
    assert.equal(await area(page).inputValue(), 'theirs');
  },

  /** After a conflict, the key expires like the concurrent version, unless the user has selected an expiry. A deleted key keeps its expiry. */
  async conflictingExpiry({ page, cluster: { members: [member] } }) {
    const id = await grant(member);
    const cases = [
      { before: '', theirs: '?ttl=600s', ttl: 600 },
      { before: '?ttl=600s', theirs: '' },
      { before: `?lease=${id}`, theirs: '' },
      { before: '', theirs: `?lease=${id}`, ttl: 900 },
      { before: '?ttl=600s', selected: '700', theirs: '?ttl=800s', ttl: 700 },
      { before: '?ttl=600s', isDeleted: true, ttl: 600 },
      { before: `?lease=${id}`, isDeleted: true, ttl: 900 },
      { before: '', theirs: '?ttl=600500ms', ttl: 601 },
    ];
    for (const [at, { before, selected, theirs, isDeleted, ttl }] of cases.entries()) {
      const key = `expiry/${at}`;
      await put(member, key, 'before', before);
      await open(page, member, `#/edit/${key}`);
      await button(page, 'Save over').waitFor();
      if (selected) await page.getByLabel('Seconds', { exact: true }).fill(selected);
      await (isDeleted ? send(`${member.url}/v1/kv/${key}`, { method: 'DELETE' }) : put(member, key, 'theirs', theirs));
      await button(page, 'Keep mine').press('Enter');
      await page.keyboard.press('Control+Enter');
      await arrives(page, /#\/value\/expiry/);
      const { lease } = await read(member, key);
      assert.equal(lease && (await (await send(`${member.url}/v1/leases/${lease}`)).json()).ttl, ttl, key);
    }
  },

  /** A slow response for an older conflict does not replace the newer conflict. */
  async lateConflict({ page, cluster: { members: [member] } }) {
    await put(member, 'late', 'before');
    const request = await hold(page, /\/v1\/leases\//);
    await open(page, member, '#/edit/late');
    await button(page, 'Save over').waitFor();
    await put(member, 'late', 'older', '?ttl=1h');
    await request.requested();
    await put(member, 'late', 'newer');
    await shows(page, 'newer');
    await Promise.all([page.waitForResponse(/\/v1\/leases\//), request.release()]);
    await put(member, 'late-marker', '');
    await shows(page, 'late-marker');
    await button(page, 'Keep theirs').press('Enter');
    assert.equal(await area(page).inputValue(), 'newer');
  },

  /** A conflict appears although the key changes faster than the member responds. */
  async busyConflict({ page, cluster: { members: [member] } }) {
    const requests = [];
    for (const id of [await grant(member), await grant(member)]) requests.push({ id, ...await hold(page, `**/v1/leases/${id}*`) });
    await open(page, member, '#/edit/busy');
    await button(page, 'Save as a new key').waitFor();
    for (const { id, requested } of requests) {
      await put(member, 'busy', 'theirs', `?lease=${id}`);
      await requested();
    }
    requests[0].release();
    await shows(page, 'Conflict: the key already exists');
  },

  /** The key of a revoked lease becomes permanent only if the user selects that. */
  async revokedLease({ page, cluster: { members: [member] } }) {
    const id = await grant(member);
    await put(member, 'revoked', 'mine', `?lease=${id}`);
    await open(page, member, '#/edit/revoked');
    await button(page, 'Save over').waitFor();
    await send(`${member.url}/v1/leases/${id}`, { method: 'DELETE' });
    await button(page, 'Keep mine').press('Enter');
    await page.keyboard.press('Control+Enter');
    await shows(page, /Not saved: .*lease/);
    await page.getByRole('combobox', { name: 'Expires' }).selectOption('never');
    await page.keyboard.press('Control+Enter');
    await arrives(page, /#\/value\/revoked/);
    assert.equal((await read(member, 'revoked')).value, 'mine');
  },

  /** If the concurrent version cannot be read, the editor shows the error and the user can save again. */
  async unreadableConflict({ page, cluster: { members: [member] } }) {
    await put(member, 'taken', 'theirs');
    let isFailing = true;
    await page.route(/\/v1\/kv\/taken\?/, route => (isFailing ? route.abort() : route.continue()));
    await open(page, member, '#/new/taken');
    await button(page, 'Save as a new key').click();
    await shows(page, 'Not saved: The member is unreachable.');
    isFailing = false;
    await page.keyboard.press('Control+Enter');
    await shows(page, 'Conflict: the key already exists');
  },

  /** Reopening the editor right after a save loads the new version. Before the save, reopening keeps the edit. */
  async quickReturn({ page, cluster: { members: [member] } }) {
    await put(member, 'return', 'before');
    await open(page, member, '#/edit/return');
    await button(page, 'Save over').waitFor();
    await area(page).fill('after');
    await page.evaluate(() => new Promise(resolve => {
      addEventListener('hashchange', ({ newURL }) => newURL === location.href && resolve());
      location.hash = '#/keys';
      location.hash = '#/edit/return';
    }));
    assert.equal(await page.getByRole('dialog').count(), 0);
    // The observer runs after the save has changed the URL, and before the browser reports that change.
    await page.evaluate(() => new MutationObserver(() => (location.hash = '#/edit/return')).observe(document.querySelector('.notifications'), { childList: true }));
    await page.keyboard.press('Control+Enter');
    await until('the save', async () => (await read(member, 'return')).value === 'after');
    await button(page, `Save over revision ${(await read(member, 'return')).mod_revision}`).waitFor();
  },

  /** A shortcut works as soon as a dialog is closed, although the browser sends the event `close` later. */
  async keyAfterDialog({ page, cluster: { members: [member] } }) {
    await open(page, member, '#/new/after-dialog');
    await area(page).fill('saved');
    await button(page, 'Keyboard shortcuts').click();
    await page.getByRole('dialog').evaluate(dialog => {
      dialog.close();
      dispatchEvent(new KeyboardEvent('keydown', { key: 'Enter', ctrlKey: true }));
    });
    await arrives(page, /#\/value\/after-dialog/);
    assert.equal((await read(member, 'after-dialog')).value, 'saved');
  },

  /** A retry between the press and the release of the mouse button does not cancel the click. */
  async slowClick({ page, cluster: { members: [member] } }) {
    let attempts = 0;
    await page.route('**/v1/kv/slow-click', route => route.abort().then(() => attempts++));
    await open(page, member, '#/new/slow-click');
    await button(page, 'Save as a new key').click();
    // The banner of an election would move the button.
    await page.locator('.banner').evaluate(banner => banner.remove());
    await button(page, 'Stop retrying').hover();
    await page.mouse.down();
    const before = attempts;
    await until('two retries', () => attempts >= before + 2);
    await page.mouse.up();
    await shows(page, 'The write may have been applied');
  },
};
