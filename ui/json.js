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
 * Formats JSON with one field per line.
 * @param {string} text
 */
export function formatJson(text) {
  let out = '';
  let depth = 0;
  const line = () => '\n' + '  '.repeat(depth);
  const tokens = text.match(/"(?:[^"\\]|\\.)*"|[{}[\],:]|[^\s"{}[\],:]+/g) ?? [];
  tokens.forEach((token, at) => {
    if (token === '}' || token === ']') {
      depth--;
      out += /^[{[]/.test(tokens[at - 1]) ? token : line() + token;
    } else if (token === '{' || token === '[') {
      depth++;
      out += /^[}\]]/.test(tokens[at + 1]) ? token : token + line();
    } else if (token === ',') out += token + line();
    else out += token === ':' ? ': ' : token;
  });
  return out;
}
