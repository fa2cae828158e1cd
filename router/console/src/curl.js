// Turns a request into a command for a POSIX shell.

/** @param {string} text */
const quote = (text) => `'${text.replaceAll("'", "'\\''")}'`;

/** The token itself is never included. @param {string} base @param {Call} request @param {boolean} withToken */
export function curl(base, { method, path, headers = {}, body }, withToken) {
  const lines = [`curl --globoff ${method === "HEAD" ? "--head" : `-X ${method}`} ${quote(new URL(base + path).href)}`];
  if (withToken) lines.push('-H "Authorization: Bearer $BOROUGH_TOKEN"');
  for (const [name, value] of Object.entries(headers)) lines.push(`-H ${quote(`${name}: ${value}`)}`);
  // --data would read a file if the body started with @.
  if (body) lines.push(`--data-raw ${quote(body)}`);
  return lines.join(" \\\n  ");
}
