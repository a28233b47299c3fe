// Checks each view and dialog for accessibility violations (axe) and horizontal overflow, in both themes, at phone and desktop widths.

import assert from 'node:assert/strict';

import { area, button, knowsMembers, open, shows } from './helpers.mjs';
import { until } from './members.mjs';

/** URL fragments, each with an optional button or action. */
const VIEWS = [['#/keys'], ['#/folder/looks/'], ['#/folder/looks/', 'Delete folder'], ['#/value/looks/config'], ['#/value/looks/config', 'Delete'], ['#/edit/looks/config'],
  ['#/new/looks/'], ['#/history/looks/config'], ['#/find/looks'], ['#/leases'], ['#/usage/looks/'], ['#/cluster'], ['#/cluster', 'Add member'], ['#/keys', 'Keyboard'],
  ['#/locks'], ['#/users'], ['#/users', 'Edit… looks'], ['#/roles'], ['#/roles', 'Edit… looks'], ['#/tokens'], ['#/tokens', 'New token'], ['#/edit/looks/config', conflict],
  ['#/value/looks/config', revision]];
/** The sample has each width in one theme. */
const SAMPLED_WIDTHS = { light: [1440], dark: [320, 390] };
const RULES = ['wcag2a', 'wcag2aa', 'wcag21a', 'wcag21aa', 'wcag22aa', 'best-practice'];

/** Causes an edit conflict. */
async function conflict(page, put) {
  await until('the value', async () => (await area(page).inputValue()).includes('port'));
  await area(page).fill('{"port":82}');
  await put('config', `{"port":83,"hosts":["a","b"],"on":true,"at":${Date.now()}}`);
  await shows(page, /Conflict: the key was modified/);
}

/** Opens the revision of the displayed value. */
async function revision(page) {
  await page.getByRole('link', { name: /^revision / }).click();
  await page.locator('.diff').waitFor();
}

/** Returns a condition: no request is in flight, apart from watches, and the last response has been rendered without a further request. */
function trackRequests(page) {
  const inFlight = new Set();
  page.on('request', request => request.url().includes('/v1/watch') || inFlight.add(request));
  for (const event of ['requestfinished', 'requestfailed']) page.on(event, request => inFlight.delete(request));
  page.on('framenavigated', frame => frame.url() === 'about:blank' && inFlight.clear());
  return async () => {
    if (inFlight.size > 0) return false;
    await page.evaluate(() => new Promise(resolve => requestAnimationFrame(() => requestAnimationFrame(resolve))));
    return inFlight.size === 0;
  };
}

export async function looks({ page, cluster: { members: [member] }, axe, pictures, isSample }) {
  const put = (key, body, query = '') => fetch(`${member.url}/v1/kv/looks/${key}${query}`, { method: 'PUT', body });
  await put('config', '{"port":80,"hosts":["a","b"],"on":true}');
  await put('config', '{"port":81,"hosts":["a","b"],"on":true}', '?ttl=500s');
  await put(`long-${'name-'.repeat(30)}`, 'x');
  const send = (method, path, body) => fetch(`${member.url}/v1/${path}`, { method, body: typeof body === 'string' ? body : JSON.stringify(body) });
  const { id: lease } = await (await send('POST', 'leases', { ttl: 3600 })).json();
  for (const key of ['worker-1', 'worker-2']) await put(key, '', `?lease=${lease}`);
  await send('PUT', 'auth/roles/looks', { permissions: [{ access: 'readwrite', prefix: 'looks/' }, { access: 'read', key: 'config/app' }, { access: 'read', start: 'a', end: 'c' }] });
  await send('PUT', 'auth/users/looks', { roles: ['looks', 'monitor'] });
  await send('POST', 'auth/tokens', { user: 'looks', label: 'deployment', ttl: '8h' });
  await send('POST', 'elections/looks/scheduler?ttl=1h', 'worker-1');
  await send('POST', 'locks/looks/nightly?ttl=1h', '{"host":"db-1","pid":4711,"since":"2026-01-02T03:04:05Z"}');
  // The request waits until the member stops.
  send('POST', 'elections/looks/scheduler?wait=1h', 'worker-2').catch(() => {});
  await page.addInitScript(axe);
  const isLoaded = trackRequests(page);
  const found = [];
  for (const colorScheme of ['light', 'dark']) {
    await page.emulateMedia({ colorScheme });
    for (const width of isSample ? SAMPLED_WIDTHS[colorScheme] : [320, 390, 1440]) {
      await page.setViewportSize({ width, height: width < 640 ? 800 : 900 });
      for (const [view, press] of VIEWS) {
        await page.goto('about:blank');
        await open(page, member, view);
        await page.locator('main h1').waitFor();
        await page.locator('form[inert]').waitFor({ state: 'detached' });
        await knowsMembers(page);
        await until('the data of the view', isLoaded);
        if (typeof press === 'string') await button(page, press).first().click().then(() => page.getByRole('dialog').waitFor());
        else await press?.(page, put);
        const name = `${[view.slice(2), press?.name ?? press ?? ''].join(' ').trim().replace(/\W+/g, '-')}-${width}-${colorScheme}`;
        if (pictures) await page.screenshot({ path: `${pictures}/${name}.png`, fullPage: width < 640 && !press });
        const wide = await page.evaluate(() => document.scrollingElement.scrollWidth - innerWidth);
        if (wide > 0) found.push(`${name}: ${wide} px too wide`);
        if (width === 320) continue;
        const { violations } = await page.evaluate(rules => window.axe.run(document, { runOnly: rules }), RULES);
        for (const { id, nodes } of violations) found.push(`${name}: ${id}: ${nodes.map(node => `${node.html.slice(0, 120)} ${node.failureSummary}`).join('; ')}`);
      }
    }
  }
  assert.deepEqual(found, []);

  await page.goto('about:blank');
  await page.emulateMedia({ reducedMotion: 'reduce' });
  await open(page, member, '#/cluster');
  await page.getByRole('columnheader', { name: 'Maximum lag' }).waitFor();
  assert.equal(await page.locator('main svg').count(), 0, 'reduced motion must hide the chart');
}
