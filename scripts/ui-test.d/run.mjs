// Runs each journey in a new browser context, then checks that injected bugs are detected.

import { readFileSync } from 'node:fs';
import { createRequire } from 'node:module';

import { figures } from './figures.mjs';
import { trackNavigation } from './helpers.mjs';
import { faults, journeys } from './journeys.mjs';
import { startAlone, startCluster, startSecure, startSite } from './members.mjs';

const require = createRequire(`${process.env.TOOLS}/`);
const { chromium } = require('playwright-core');
const axe = readFileSync(require.resolve('axe-core/axe.min.js'), 'utf8');

const wanted = process.argv.slice(2);
const option = name => wanted.includes(name) && wanted.splice(wanted.indexOf(name), 1).length > 0;
const withoutFaults = option('--no-faults');
const isSample = option('--sample');
const at = wanted.indexOf('--pictures');
const pictures = at >= 0 ? wanted.splice(at, 2)[1] : undefined;
const minutes = option('--figures') && Number(wanted.shift() ?? 10);

// Resolve *.test to loopback for the tests of host names.
const args = ['--host-resolver-rules=MAP *.test 127.0.0.1', '--no-proxy-server', ...(process.getuid() === 0 ? ['--no-sandbox'] : [])];
const browser = await chromium.launch({ executablePath: process.env.CHROMIUM, args });
let failed = 0;

/** Runs in the browser. `count && element` renders "0" if the count is zero. Intended numbers are formatted as text first. */
function reportStrayZeros() {
  for (const method of ['append', 'replaceChildren']) {
    const original = Element.prototype[method];
    Element.prototype[method] = function (...children) {
      if (children.includes(0)) console.error(`a stray 0 in ${this.cloneNode().outerHTML}`);
      original.apply(this, children);
    };
  }
}

/** Opens a window that records script errors, and writes without a precondition or idempotency key. */
async function openWindow(fault, options = {}) {
  const context = await browser.newContext({ viewport: { width: 1440, height: 900 }, ignoreHTTPSErrors: true, ...options });
  const wrong = [];
  await context.addInitScript(reportStrayZeros);
  await context.addInitScript(trackNavigation);
  if (fault) {
    await context.route(`**/ui/${fault.file}`, async route => {
      const response = await route.fetch();
      const text = await response.text();
      if (!text.includes(fault.from)) throw new Error(`${fault.file} has no ${fault.from}`);
      await route.fulfill({ response, body: text.replace(fault.from, fault.to) });
    });
  }
  context.on('console', message => {
    // The browser logs every HTTP error, even if the web UI handles it.
    if (message.type() === 'error' && !message.text().startsWith('Failed to load resource')) wrong.push(message.text());
  });
  context.on('weberror', error => wrong.push(String(error.error().stack)));
  context.on('dialog', dialog => (dialog.type() === 'beforeunload' ? dialog.accept() : wrong.push(`a dialog: ${dialog.message()}`)));
  context.on('request', request => {
    const headers = request.headers();
    const isKey = ['PUT', 'DELETE'].includes(request.method()) && request.url().includes('/v1/kv/');
    if (isKey && !headers['if-match'] && !headers['if-none-match']) wrong.push(`a write without a condition: ${request.url()}`);
    if (isKey && !headers['idempotency-key']) wrong.push(`a write without an idempotency key: ${request.url()}`);
  });
  const page = await context.newPage();
  page.setDefaultTimeout(20000);
  return { context, page, wrong };
}

async function run(name, journey, fault) {
  const { context, page, wrong } = await openWindow(fault, journey.options);
  const start = Date.now();
  const own = [];
  const keep = async starting => {
    const server = await starting;
    own.push(server);
    return server;
  };
  const [alone, secure] = [(...options) => keep(startAlone(process.env.METCD_BIN, ...options)), (...options) => keep(startSecure(process.env.METCD_BIN, ...options))];
  const ownCluster = options => keep(startCluster(options?.binary ?? process.env.METCD_BIN, options));
  const site = async pages => (await keep(startSite(pages))).origin;
  const tolerated = [];
  let error;
  try {
    await journey({ page, context, cluster, alone, secure, ownCluster, site, axe, pictures, isSample, tolerate: pattern => tolerated.push(pattern) });
    if (wrong.some(message => !tolerated.some(pattern => pattern.test(message)))) throw new Error(wrong.join('\n'));
  } catch (found) {
    error = found;
  }
  if (error && !fault) await page.screenshot({ path: `${process.env.TOOLS}/failed.png` }).catch(() => {});
  await context.close();
  await Promise.all(own.map(server => server.stop()));
  const took = `${((Date.now() - start) / 1000).toFixed(1)} s`;
  if (Boolean(error) === Boolean(fault)) return console.log(`ok      ${name} (${took})`);
  failed++;
  console.log(`FAILED  ${name} (${took})\n${fault ? 'the fault was not detected' : `${error.stack}\n${wrong.join('\n')}\nsee ${process.env.TOOLS}/failed.png`}`);
}

if (minutes) {
  await figures({ openWindow, binary: process.env.METCD_BIN, minutes }).finally(() => browser.close());
  process.exit();
}
const unknown = wanted.filter(name => !journeys[name]);
if (unknown.length) throw new Error(`unknown journey: ${unknown}. The journeys are: ${Object.keys(journeys).join(' ')}`);
const cluster = await startCluster(process.env.METCD_BIN);
try {
  for (const [name, journey] of Object.entries(journeys)) {
    if (!wanted.length || wanted.includes(name)) await run(name, journey);
  }
  if (!withoutFaults && !wanted.length) {
    for (const fault of faults) await run(`detected: ${fault.name}`, journeys[fault.journey], fault);
  }
} finally {
  await browser.close();
  await cluster.stop();
}
process.exit(failed ? 1 : 0);
