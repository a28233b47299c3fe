// ui/metcd.js in the scenarios.

import { readFile } from 'node:fs/promises';

// Node.js would load a file with the extension .js as CommonJS.
const { follow } = await import(`data:text/javascript;base64,${await readFile(new URL('../../ui/metcd.js', import.meta.url), 'base64')}`);
const stop = new AbortController();
process.once('SIGTERM', () => stop.abort());
const options = {
  endpoints: process.env.METCD_ENDPOINTS.split(','),
  token: () => readFile(process.env.METCD_TOKEN_FILE, 'utf8'),
  signal: stop.signal,
  onRetry: error => console.log('interrupted:', error.message),
};
for await (const config of follow('config/', options)) console.log('loaded', config.get('config/web'));
