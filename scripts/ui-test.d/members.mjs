// Test servers on free loopback ports.

import { execFileSync, spawn } from 'node:child_process';
import { mkdtempSync, openSync, readFileSync, rmSync } from 'node:fs';
import { createServer as createHttpServer } from 'node:http';
import { createServer } from 'node:net';
import { tmpdir } from 'node:os';
import { join } from 'node:path';

export const pause = ms => new Promise(resolve => setTimeout(resolve, ms));

/** Waits for a condition. Throws on timeout. */
export async function until(what, check, within = 30000) {
  for (const end = Date.now() + within; Date.now() < end; await pause(50)) {
    if (await Promise.resolve().then(check).catch(() => false)) return;
  }
  throw new Error(`timed out waiting for: ${what}`);
}

const listen = port => new Promise((resolve, reject) => {
  const server = createServer().once('error', reject).listen(port, '127.0.0.1', () => resolve(server));
});
const close = servers => Promise.all(servers.map(server => new Promise(resolve => server.close(resolve))));

/** The ports are below the ephemeral range, so no connection takes one before its member starts. tests/README.md has all ranges. */
const [FIRST_PORT, PAIRS] = [14000, 2000];
let nextPair = Math.floor(Math.random() * PAIRS);

/** Returns free client ports. The peer port of each member is the following port. */
export async function freePairs(count) {
  const ports = [];
  while (ports.length < count) {
    const port = FIRST_PORT + 2 * (nextPair++ % PAIRS);
    const servers = await Promise.all([port, port + 1].map(each => listen(each).catch(() => undefined)));
    await close(servers.filter(Boolean));
    if (servers.every(Boolean)) ports.push(port);
  }
  return ports;
}

const running = new Set();
process.on('exit', () => running.forEach(child => child.kill('SIGKILL')));

/** A process of `metcd serve` in a directory. */
function member(binary, directory, id, port, args, command = 'serve') {
  const url = `http://127.0.0.1:${port}`;
  const one = { id, url, port, args, process: undefined };
  one.log = () => readFileSync(join(directory, `${id}.log`), 'utf8');
  one.start = (program = binary) => {
    const log = openSync(join(directory, `${id}.log`), 'a');
    one.process = spawn(program, [command, ...args], { cwd: directory, stdio: ['ignore', log, log] });
    running.add(one.process);
  };
  one.kill = () => new Promise(resolve => {
    if (one.process.exitCode !== null || one.process.signalCode !== null) return resolve();
    one.process.once('exit', resolve);
    one.process.kill('SIGKILL');
  });
  one.ready = () => until(`member ${id}`, async () => (await fetch(`${one.url}/readyz`)).ok, 60000);
  return one;
}

const newDirectory = () => mkdtempSync(join(tmpdir(), 'metcd-ui-'));
const set = settings => settings.flatMap(setting => ['--set', setting]);
const listens = port => ['--listen-client', `127.0.0.1:${port}`, '--listen-peer', `127.0.0.1:${port + 1}`];

/** Returns a function that stops the members and deletes their data. */
const cleanup = (directory, members) => async () => {
  await Promise.all(members.map(one => one.kill()));
  rmSync(directory, { recursive: true, force: true });
};

/** Returns a function that runs a command line of metcd in the background, and adds the process to `started`. */
const shell = (binary, directory, started) => line => {
  const one = member('sh', directory, `shell-${started.length}`, 0, [`metcd() { exec "$0" "$@"; }; ${line}`, binary], '-c');
  one.start();
  started.push(one);
};

/** Starts three members. `witness` is the ID of a witness. */
export async function startCluster(binary, { settings = [], witness } = {}) {
  const directory = newDirectory();
  const ports = await freePairs(3);
  const initialMembers = ports.flatMap((port, at) => ['--member', `${at + 1}=http://127.0.0.1:${port + 1}`]);
  const members = ports.map((port, at) => member(binary, directory, at + 1, port, ['--id', String(at + 1), '--data-dir', `${at + 1}`, ...listens(port), ...initialMembers,
    ...set(settings)], at + 1 === witness ? 'witness' : 'serve'));
  for (const one of members) one.start();
  await Promise.all(members.map(one => one.ready()));
  const started = [...members];
  return {
    members,
    directory,
    shell: shell(binary, directory, started),
    leader: async () => members[(await (await fetch(`${members[0].url}/leader`)).json()).id - 1],
    stop: cleanup(directory, started),
  };
}

/** Starts a single member with settings such as `http.ui=off`. */
export async function startAlone(binary, ...options) {
  const directory = newDirectory();
  const [port] = await freePairs(1);
  const one = member(binary, directory, 1, port, ['--data-dir', 'data', ...listens(port), ...set(options)]);
  one.start();
  await one.ready();
  return Object.assign(one, { stop: cleanup(directory, [one]) });
}

/** Starts a member with TLS and authentication. `run` executes a client command as root and returns its output. */
export async function startSecure(binary, ...settings) {
  const directory = newDirectory();
  const [port] = await freePairs(1);
  const url = `https://127.0.0.1:${port}`;
  execFileSync(binary, ['cert', 'new', 'secure', '--member', `1=https://127.0.0.1:${port + 1}`], { cwd: directory });
  const one = member(binary, directory, 1, port, ['--config', 'secure/member1/metcd.toml', ...set(settings)]);
  const token = readFileSync(join(directory, 'secure/root.token'), 'utf8').trim();
  const options = { cwd: directory, env: { ...process.env, METCD_TOKEN: token }, stdio: ['ignore', 'pipe', 'pipe'], encoding: 'utf8' };
  const run = (...args) => execFileSync(binary, ['--cacert', 'secure/ca.pem', '--endpoints', url, ...args], options).trim();
  one.start();
  await until('authentication', () => run('auth', 'status', '--timeout', '1s') === 'authentication is enabled');
  const started = [one];
  return Object.assign(one, { url, token, run, directory, shell: shell(binary, directory, started), stop: cleanup(directory, started) });
}

/** Serves pages by their paths, from an origin on another site. Other paths are empty pages. */
export async function startSite(pages) {
  const server = createHttpServer((request, response) => response.setHeader('Content-Type', request.url.endsWith('.js') ? 'text/javascript' : 'text/html')
    .end(pages[request.url] ?? ''));
  await new Promise(resolve => server.listen(0, '127.0.0.1', resolve));
  return { origin: `http://localhost:${server.address().port}`, stop: () => close([server]) };
}
