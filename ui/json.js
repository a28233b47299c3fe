// @ts-check
// JSON validation and formatting. Formatting works on tokens, so numbers and strings are preserved exactly.

/**
 * Whether a text is a JSON object or array.
 * @param {string} text
 */
export const isJson = text => /^\s*[{[]/.test(text) && !jsonError(text);

/**
 * Returns the reason why a text is not JSON, or undefined if it is.
 * @param {string} text
 */
export function jsonError(text) {
  try {
    JSON.parse(text);
    return undefined;
  } catch (error) {
    return /** @type {Error} */ (error).message;
  }
}

/**
 * Splits JSON into one line per field. Each line has its `formatted` text, and the part of the input that it is `stored` as.
 * @param {string} text
 */
export function jsonLines(text) {
  const lines = [];
  let depth = 0;
  let previous = '';
  for (const [stored, token] of text.matchAll(/\s*("(?:[^"\\]|\\.)*"|[{}[\],:]|[^\s"{}[\],:]+)\s*/g)) {
    const [isClosing, followsOpening] = [token === '}' || token === ']', previous === '{' || previous === '['];
    depth += Number(followsOpening) - Number(isClosing);
    // An empty object or array stays on one line.
    if (previous === '' || previous === ',' || isClosing !== followsOpening) lines.push({ formatted: '  '.repeat(depth), stored: '' });
    const line = lines[lines.length - 1];
    line.formatted += token === ':' ? ': ' : token;
    line.stored += stored;
    previous = token;
  }
  return lines;
}

/**
 * Formats JSON with one field per line.
 * @param {string} text
 */
export const formatJson = text => jsonLines(text).map(line => line.formatted).join('\n');
