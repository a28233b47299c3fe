// The driver of ../libraries.py for fetch, or for axios if the argument is its directory.
import { createRequire } from 'node:module';
import { createInterface } from 'node:readline';
import { Readable } from 'node:stream';

const axios = process.argv[2] && createRequire(import.meta.url)(process.argv[2]);

async function firstChange(input) {
  for await (const line of createInterface({ input })) {
    if (line.includes('"events"')) return line;
  }
  return '';
}

async function withAxios(url, { method, query, body, stream }) {
  const options = { method, url, params: query, data: body ?? undefined, validateStatus: null };
  const { status, data } = await axios(stream ? { ...options, responseType: 'stream' } : options);
  if (stream) return [status, await firstChange(data)];
  return [status, typeof data === 'string' ? data : JSON.stringify(data)];
}

async function withFetch(url, { method, query, body, stream }) {
  const options = { method, body };
  const response = await fetch(`${url}?${new URLSearchParams(query)}`, options);
  return [response.status, await (stream ? firstChange(Readable.fromWeb(response.body)) : response.text())];
}

for await (const line of createInterface({ input: process.stdin })) {
  const request = JSON.parse(line);
  const url = request.url + encodeURIComponent(request.name);
  console.log(JSON.stringify(await (axios ? withAxios : withFetch)(url, request)));
}
// The watches are still open.
process.exit();
