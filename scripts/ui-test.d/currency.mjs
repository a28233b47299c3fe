// Journeys in which a view becomes outdated, reports that, and recovers without an action of the user.

import assert from 'node:assert/strict';

import { area, button, metcd, open, put, send, shows } from './helpers.mjs';
import { until } from './members.mjs';

const main = page => page.getByRole('main');
/** The text of the status 500, which is the only message of a response to a HEAD. */
const ERROR = 'Internal Server Error';
/** Milliseconds. After one slow response, a costly view waits up to 30 s before it reloads. */
const REST_TIMEOUT = 50000;

/** A view, one of its requests, a text that needs the response, and the report of the failure if it is not `ERROR`. */
const READS = [
  ['keys', /v1\/kv\?prefix=&delimiter.*limit=50/, /^3 keys/],
  ['folder/app/', /v1\/kv\/app\/key\?raw/, 'the value'],
  ['folder/app/', /v1\/changes/, 'revision 2'],
  ['value/app/key', /v1\/kv\/app\/key/, 'the value'],
  ['value/app/key', /v1\/changes/, 'Modified'],
  ['edit/app/key', /v1\/kv\/app\/key/, 'Save over revision 2'],
  ['history/app/key', /v1\/changes/, 'the value'],
  ['revision/2', /v1\/changes/, '1 created'],
  ['revision/2', /v1\/kv\/app\/key\?raw/, 'the value'],
  ['find/key', /v1\/kv\?prefix=&keys_only/, '1 found'],
  ['find/key', /v1\/kv\?prefix=key/, 'No matches'],
  ['usage', /v1\/usage/, '3 keys,'],
  ['locks', /v1\/locks/, '1 held'],
  ['leases', /v1\/leases\/\d/, 'leased'],
  ['users', /v1\/auth\/users/, 'No users.'],
  ['roles', /v1\/auth\/roles/, 'Built in'],
  ['tokens', /v1\/auth\/tokens/, 'No tokens.'],
  ['cluster', /\/members\?timeout/, 'Tolerates no failure', 'Fault tolerance unknown'],
];

export const currency = {
  /** One request of each view fails. The view reports the error, and then becomes current. */
  async failedReads({ page, alone }) {
    const member = await alone();
    await put(member, 'app/key', 'the value');
    await put(member, 'leased', '', '?ttl=1h');
    await send(`${member.url}/v1/locks/job?ttl=1h`, { method: 'POST' });
    for (const [view, request, text, report = ERROR] of READS) {
      await open(page, member, '#/new/');
      // The requests fail until the test has seen the error, because a retry can follow at once.
      await page.route(request, route => route.fulfill({ status: 500, json: { code: 'internal', detail: ERROR } }));
      await open(page, member, `#/${view}`);
      await shows(main(page), report);
      await page.unrouteAll();
      // A retry follows each poll, so frequent polls shorten the test.
      await page.evaluate(async () => {
        const { setPollInterval } = await import('/ui/live.js');
        setPollInterval(200);
      });
      await shows(main(page), text);
      await until(`no error in ${view}`, async () => await page.getByText(report).count() === 0);
    }
  },

  /** A value and an editor recover from one failed read after a change. Without a watch, they still follow the changes. */
  async failedUpdates({ page, alone }) {
    const member = await alone();
    await page.route('**/v1/watch**', route => route.abort());
    await put(member, 'key', 'first');
    for (const [view, loaded, value] of [['value', 'first', 'second'], ['edit', 'Save over', 'third']]) {
      await open(page, member, `#/${view}/key`);
      await shows(main(page), loaded);
      const written = Promise.withResolvers();
      await page.route('**/v1/kv/key?*', async route => {
        await written.promise;
        await put(member, 'key', value);
        await route.abort();
      }, { times: 1 });
      written.resolve(await put(member, 'key', 'between'));
      await shows(main(page), value);
      await until('no error', async () => await page.getByText('unreachable').count() === 0);
    }
  },

  /** Search results and the usage follow changes, and the usage loads after an outage. */
  async liveResults({ page, alone }) {
    page.setDefaultTimeout(REST_TIMEOUT);
    const member = await alone();
    await put(member, 'live/old', '');
    await open(page, member, '#/find/live');
    await shows(page, 'Searched all 1 keys, 1 found');
    metcd(member, 'del', 'live/old');
    await put(member, 'live/new', '');
    await until('the new results', async () => (await page.locator('.found a').allTextContents()).join() === 'live/new,live/new', REST_TIMEOUT);
    await member.kill();
    await page.getByRole('link', { name: 'Usage' }).click();
    await shows(main(page), 'The member is unreachable');
    member.start();
    await shows(main(page), '1 key,');
    await put(member, 'live/more', '');
    await shows(main(page), '2 keys,');
  },

  /** A read during which the computer was suspended for an hour delays neither a retry nor an update by that time. */
  async suspendedRead({ page, alone }) {
    const member = await alone();
    await put(member, 'first', '');
    await open(page, member, '#/new/');
    const skip = ms => page.evaluate(skipped => {
      const { now } = Date;
      Date.now = () => now() + skipped;
    }, ms);
    const outcomes = ['abort', 'continue'];
    await page.route('**/v1/usage?*', route => skip(3_600_000).then(() => route[outcomes.shift()]()), { times: outcomes.length });
    await open(page, member, '#/usage');
    await shows(main(page), 'The member is unreachable');
    await skip(60_000);
    await shows(main(page), '1 key,');
    await put(member, 'second', '');
    await skip(60_000);
    await shows(main(page), '2 keys,');
  },

  /** Only the latest version is current, also after a selection. The notice of a restore describes the value that a save stores. */
  async currentVersion({ page, alone }) {
    const member = await alone();
    for (const value of ['one', 'two', 'three']) await put(member, 'key', value);
    await open(page, member, '#/history/key');
    await page.getByLabel('before: revision 2').check();
    await put(member, 'key', 'four');
    await page.locator('.versions .who', { hasText: 'revision 5 · current' }).waitFor();
    await shows(page, 'From revision 2 to 4');
    assert.equal(await main(page).getByText('current').count(), 1);
    const previous = page.locator('.versions > li', { hasText: 'revision 4' });
    assert.match(await previous.getByRole('link', { name: 'full value' }).getAttribute('href'), /\?revision=4$/);

    await previous.getByRole('link', { name: 'Restore' }).click();
    await shows(page, 'Save to restore the value of revision 4');
    await put(member, 'key', 'theirs');
    await button(page, 'Keep theirs').click();
    assert.equal(await area(page).inputValue(), 'theirs');
    assert.equal(await page.getByText('Save to restore').count(), 0);
  },
};
