// Journeys of an application's page on another origin, which uses ui/metcd.js.

import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';

import { put } from './helpers.mjs';
import { until } from './members.mjs';

const LOGGED = ['log.access_log=true', 'log.level=info,request=debug', 'log.audit_keys=true'];

/** Returns the first example of a page of the manual that imports the module, as HTML. */
function exampleIn(file, url, token) {
  const text = readFileSync(new URL(`../../docs/${file}`, import.meta.url), 'utf8');
  const [, language, code] = [...text.matchAll(/^```(js|html)\n(.*?)^```/gms)].find(block => block[2].includes('metcd.js'));
  const adapted = code.replaceAll(/https?:\/\/(localhost|127\.0\.0\.1):3379/g, url).replace(/(['"])mct_[^'"]*\1/, 'window.token');
  return `<body><script>window.token = ${JSON.stringify(token)}</script>${language === 'js' ? `<script type="module">${adapted}</script>` : adapted}`;
}

/** Runs `follow` in the page. `window.copy` is the latest copy, `window.retries` has the codes of the retried errors, and `window.ended` the final error. */
const startFollowing = (page, url, prefix, options) => page.evaluate(async ([url, prefix, options]) => {
  const { follow } = await import(`${url}/ui/metcd.js`);
  Object.assign(window, { retries: [], stop: new AbortController(), ended: undefined });
  const token = options.tokens ? () => (options.tokens.length > 1 ? options.tokens.shift() : options.tokens[0]) : options.token;
  (async () => {
    for await (const keys of follow(prefix, { ...options, token, signal: window.stop.signal, onRetry: error => window.retries.push(error.code) })) {
      window.copy = Object.fromEntries([...keys].map(([key, value]) => [key, typeof value === 'string' ? value : [...value]]));
    }
  })().then(() => (window.ended = 'stopped'), error => (window.ended = `${error.status} ${error.code}`));
}, [url, prefix, options]);

const expect = (page, name, wanted) => until(`${name} ${JSON.stringify(wanted)}`, async () => {
  assert.deepEqual(await page.evaluate(name => window[name], name), wanted);
  return true;
});

export const origins = {
  /** The examples of the manual work over TLS with a token, which appears in no URL and in no log. */
  async otherOrigin({ page, secure, site }) {
    const pages = {};
    const origin = await site(pages);
    const server = await secure(`http.allowed_origins=${origin}`, ...LOGGED);
    for (const command of ['role add flags', 'role grant flags read --prefix flags/', 'user add page --role flags']) server.run(...command.split(' '));
    const token = server.run('token', 'new', 'page');
    const urls = [];
    page.on('request', request => urls.push(request.url()));
    for (const file of ['web-ui.md', 'recipes.md']) {
      // The page of the recipe has no token.
      if (file === 'recipes.md') server.run('user', 'add', 'anonymous', '--role', 'flags');
      pages[`/${file}`] = exampleIn(file, server.url, token);
      server.run('put', 'flags/dark', 'on');
      await page.goto(`${origin}/${file}`);
      await page.locator('body.dark').waitFor({ state: 'attached' });
      server.run('put', 'flags/dark', 'off');
      await page.locator('body:not(.dark)').waitFor({ state: 'attached' });
    }

    await page.goto(origin);
    server.run('user', 'remove', 'anonymous');
    await startFollowing(page, server.url, 'other/', { token });
    await expect(page, 'ended', '403 permission_denied');
    await startFollowing(page, server.url, 'flags/', { tokens: ['mct_9_expired', token] });
    await expect(page, 'copy', { 'flags/dark': 'off' });
    server.run('token', 'remove', token.split('_')[1]);
    await expect(page, 'ended', '401 unauthenticated');
    const secret = token.split('_').at(-1);
    assert.ok(urls.some(url => url.includes('/v1/watch')) && !urls.join().includes(secret));

    // The usual first attempt fails, and does not leak the token into the log either.
    await page.evaluate(url => new Promise(resolve => (new EventSource(url).onerror = resolve)), `${server.url}/v1/watch?prefix=flags/&access_token=${token}`);
    await until('the access log', () => server.log().includes('access_token=REDACTED'));
    assert.ok(!server.log().includes(secret));
  },

  /** The log names the setting for a rejected origin, and that setting works, also without the web UI. */
  async rejectedOrigin({ page, alone, site, tolerate }) {
    const origin = await site({});
    const closed = await alone();
    tolerate(/blocked by CORS policy/);
    await page.goto(origin);
    await assert.rejects(startFollowing(page, closed.url, '', {}));
    const setting = () => /WARN.*`--set (http\.allowed_origins=.*?)`/.exec(closed.log())?.[1];
    await until('the warning', setting);
    const member = await alone(setting(), 'http.ui=off');
    await startFollowing(page, member.url, '', {});
    await expect(page, 'copy', {});
  },

  /** A watch without the cluster ID ends the copy, because it would not detect a replaced cluster. */
  async missingClusterHeader({ page, alone }) {
    const member = await alone();
    await page.goto(`${member.url}/ui/`);
    await page.route('**/v1/watch?prefix=flags*', route => route.fulfill({ contentType: 'application/x-ndjson', headers: { 'Metcd-Revision': '1' }, body: '' }));
    await startFollowing(page, member.url, 'flags/', {});
    await expect(page, 'ended', '200 missing_header');
  },

  /** The copy is listed again if a revision is too large for its watch, which would fail again. */
  async largeRevision({ page, alone }) {
    const member = await alone();
    await page.goto(`${member.url}/ui/`);
    await put(member, 'flags/a', '1');
    const { headers } = await fetch(`${member.url}/v1/kv?prefix=flags/`);
    // With another ID, the copy would be listed again for that reason.
    assert.ok(headers.has('Metcd-Cluster'));
    await page.route(`**/v1/watch?prefix=flags*&from_revision=${Number(headers.get('Metcd-Revision')) + 1}`, async route => {
      await put(member, 'flags/a', '2');
      const body = `${JSON.stringify({ type: 'error', code: 'quota_exceeded', detail: 'injected' })}\n`;
      await route.fulfill({ contentType: 'application/x-ndjson', headers: { 'Metcd-Revision': '1', 'Metcd-Cluster': headers.get('Metcd-Cluster') }, body });
    });
    await startFollowing(page, member.url, 'flags/', {});
    await expect(page, 'copy', { 'flags/a': '2' });
  },

  /** The copy stays complete across pages of the list, a crash, a compaction and a quorum loss. */
  async follow({ page, ownCluster, site }) {
    const origin = await site({});
    const { members } = await ownCluster({ settings: [`http.allowed_origins=${origin}`] });
    const [first, second, third] = members;
    const prefix = 'a b+ü/';
    const wanted = {};
    const write = async (member, key, value) => {
      await until('a write', async () => (await put(member, encodeURIComponent(prefix + key), value)).ok);
      wanted[prefix + key] = typeof value === 'string' ? value : [...value];
    };
    for (let batch = 0; batch < 9; batch++) {
      const puts = Array.from({ length: 120 }, (_, at) => ({ put: { key: `${prefix}${batch}-${at}`, value: '' } }));
      assert.ok((await fetch(`${first.url}/v1/txn`, { method: 'POST', body: `{"then":${JSON.stringify(puts)}}` })).ok);
      for (const operation of puts) wanted[operation.put.key] = '';
    }
    await page.goto(origin);
    await startFollowing(page, first.url, prefix, { endpoints: members.map(({ url }) => url) });
    await write(first, 'binary', Uint8Array.of(255, 0));
    await expect(page, 'copy', wanted);
    await first.kill();
    await write(third, 'after the crash', 'line 1\nline 2');
    await expect(page, 'copy', wanted);

    await page.route('**/v1/watch*', route => route.abort());
    first.start();
    await first.ready();
    await second.kill();
    await third.kill();
    second.start();
    await write(first, 'missed', 'yes');
    const { revision } = await (await fetch(`${first.url}/v1/kv?prefix=${encodeURIComponent(`${prefix}0-`)}`, { method: 'DELETE' })).json();
    for (const key of Object.keys(wanted).filter(key => key.startsWith(`${prefix}0-`))) delete wanted[key];
    assert.ok((await fetch(`${first.url}/v1/compact`, { method: 'POST', body: JSON.stringify({ revision }) })).ok);
    await page.unroute('**/v1/watch*');
    await expect(page, 'copy', wanted);
    await page.evaluate(() => window.stop.abort());
    await expect(page, 'ended', 'stopped');

    // A member without a quorum ends its watches.
    await startFollowing(page, first.url, 'late', {});
    await expect(page, 'copy', {});
    await until('a write', async () => (await put(first, 'late', '')).ok);
    await expect(page, 'copy', { late: '' });
    await second.kill();
    await until('a retry', () => page.evaluate(() => window.retries.length > 0));
  },
};
