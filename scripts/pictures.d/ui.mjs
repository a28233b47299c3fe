// Takes screenshots of the history of a key and of the cluster view. Arguments: the metcd binary and the output directory.

import assert from 'node:assert/strict';
import { createRequire } from 'node:module';
import { resolve } from 'node:path';

import { open, put, shows, tree } from '../ui-test.d/helpers.mjs';
import { pause, startCluster } from '../ui-test.d/members.mjs';

const { chromium } = createRequire(`${process.env.TOOLS}/`)('playwright-core');
const [binary, directory] = process.argv.slice(2);

const KEY = 'config/checkout/database';
const VERSIONS = [['db-1', 20], ['db-1', 50], ['db-2', 50]].map(([host, pool_size]) => JSON.stringify({ host, port: 5432, pool_size }));
const OTHER_KEYS = ['config/checkout/cache', 'config/checkout/rate-limit', 'config/search/index', 'features/dark-mode', 'services/checkout-1',
  'services/checkout-2', 'services/search-1'];

const browser = await chromium.launch({ executablePath: process.env.CHROMIUM, args: ['--no-proxy-server', '--disable-lcd-text'] });
const cluster = await startCluster(resolve(binary));
try {
  const member = await cluster.leader();
  for (const key of OTHER_KEYS) assert.ok((await put(member, key, '{}')).ok);
  for (const value of VERSIONS) assert.ok((await put(member, KEY, value)).ok);
  const page = await browser.newPage({ viewport: { width: 1100, height: 590 }, colorScheme: 'light', locale: 'en-GB' });
  await open(page, member, `#/history/${KEY}`);
  await tree(page).getByRole('button', { name: 'services/' }).click();
  for (const text of ['search-1', 'rate-limit', 'From revision', /node\d · /]) await shows(page, text);
  await page.mouse.move(0, 0);
  await page.screenshot({ path: `${directory}/ui.png`, animations: 'disabled' });

  // A minute of varying load fills the chart. A follower crashes near its end.
  for (let second = 0; second < 42; second++) {
    if (second === 33) await cluster.members.findLast(other => other !== member).kill();
    const writes = Array.from({ length: Math.round(12 + 7 * Math.sin(second / 5)) }, (_, at) => put(member, `services/worker-${at}`, '{}'));
    await Promise.all([pause(1000), ...writes]);
  }
  await page.setViewportSize({ width: 1200, height: 830 });
  await open(page, member, '#/cluster');
  await shows(page, 'Unreachable');
  await page.getByRole('cell', { name: /^\d+\.\d+\.\d+$/ }).first().waitFor();
  await page.screenshot({ path: `${directory}/ui-cluster.png`, animations: 'disabled' });
} finally {
  await browser.close();
  await cluster.stop();
}
