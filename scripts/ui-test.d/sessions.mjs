// Journeys with expired sessions and unavailable browser storage.

import assert from 'node:assert/strict';

import { area, button, logIn, open, shows, startWithUsers } from './helpers.mjs';
import { until } from './members.mjs';

/** Returns a journey that logs in, changes the theme and logs out after `breakStorage` has run in the browser. */
const withBrokenStorage = breakStorage => async ({ page, alone }) => {
  const { member, tokens } = await startWithUsers(alone);
  await page.addInitScript(breakStorage);
  await open(page, member, '#/value/greeting');
  await logIn(page);
  await shows(page, 'hello');
  await button(page, 'Theme: system').click();
  await button(page, 'Theme: light').waitFor();
  await button(page, 'Log out').click();
  await page.getByRole('dialog').waitFor();
  await until('the revocation of the login', async () => (await tokens()).length === 0);
};

export const sessions = {
  storageBlocked: withBrokenStorage(() => {
    for (const name of ['localStorage', 'sessionStorage']) {
      Object.defineProperty(window, name, { get() { throw new DOMException('blocked', 'SecurityError'); } });
    }
  }),

  storageFull: withBrokenStorage(() => {
    Storage.prototype.setItem = () => { throw new DOMException('full', 'QuotaExceededError'); };
  }),

  /** A 401 for a request before the login does not close that login. After a revocation, the same user gets the edit back. */
  async expired({ page, alone }) {
    const { member, auth, tokens } = await startWithUsers(alone);
    await open(page, member, '#/value/greeting');
    let held;
    await page.route('**/leader', route => (held = route), { times: 1 });
    await page.evaluate(() => {
      window.lateRead = import('/ui/api.js').then(api => api.call('GET', 'leader'));
    });
    await until('a request without a login', () => held);
    await logIn(page);
    await held.continue();
    assert.equal((await page.evaluate(() => window.lateRead)).id, member.id);

    for (const method of ['password', 'token']) {
      await page.getByRole('link', { name: 'Edit' }).click();
      await button(page, 'Save over').waitFor();
      await area(page).fill(`saved with a ${method}`);
      for (const { id } of await tokens()) await auth('DELETE', `/tokens/${id}`);
      await page.getByRole('dialog').waitFor();
      if (method === 'token') await logIn(page, '', (await auth('POST', '/tokens', { user: 'alice' })).token);
      else await logIn(page);
      await button(page, 'Save over').click();
      await page.locator('pre', { hasText: `saved with a ${method}` }).waitFor();
      assert.equal(await button(page, 'Log in').count(), 0);
    }
    await page.reload();
    await shows(page, 'saved with a token');
  },
};
