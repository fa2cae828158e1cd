/** Reads one HTTP/1.1 response (RFC 9112) from the pieces in which it arrives. It refuses any whose end is in doubt. */

import type { Incoming } from "../exchange.js";

const HEAD = /^HTTP\/1\.[01] [1-9]\d\d(?: [^\r\n]*)?(?:\r\n[\w!#$%&'*+.^`|~-]+:[^\r\n]*)*$/;
const CHUNK_SIZE = /^0*[\da-f]{1,12}(?:[ \t]*;[^\r\n]*)?$/i;
/** Some proxies repeat the header that they were sent. */
const CHUNKED = /^chunked(?:, *chunked)*$/;
/** The client's headers of which only the first counts, as in `node:http`. */
const SINGLE = ["content-type", "etag", "location", "retry-after"];

const LINE_END = Buffer.from("\r\n");
const HEAD_END = Buffer.from("\r\n\r\n");

function malformed(what: string): Error {
  return new Error(`the response has ${what}`);
}

/** Searches for a header when it is asked for, because the client ignores most of them. */
class Head {
  readonly #text: string;
  readonly #lower: string;

  constructor(text: string) {
    this.#text = `${text}\r\n`;
    this.#lower = this.#text.toLowerCase();
  }

  /** `name` is in lower case. */
  get(name: string): string | null {
    const lower = this.#lower;
    let found: string | null = null;
    for (let at = lower.indexOf(name); at > 0; at = lower.indexOf(name, at + 1)) {
      const colon = at + name.length;
      if (lower[at - 1] !== "\n" || lower[colon] !== ":") continue;
      const value = this.#text.slice(colon + 1, lower.indexOf("\r", colon)).trim();
      if (found === null) found = value;
      else if (!SINGLE.includes(name)) found += `, ${value}`;
    }
    return found;
  }
}

export class ResponseReader {
  /** For how long the server lets the connection wait for another request. */
  keepMs = Infinity;
  readonly #lineBytesMax: number;
  #next: "head" | "body" | "size" | "chunk" | "chunk-end" | "trailer" | "done" = "head";
  #status = 0;
  #head: Head | undefined;
  /** Of the body or the chunk. A body that lasts until the connection closes has `Infinity`. */
  #leftBytes = 0;
  #unfinishedLine: Buffer | undefined;
  readonly #parts: Buffer[] = [];

  /** The whole head counts as one line. */
  constructor(lineBytesMax: number) {
    this.#lineBytesMax = lineBytesMax;
  }

  /** Returns the response once it is complete. It keeps no reference to `piece`. */
  read(piece: Buffer): Incoming | undefined {
    const data = this.#unfinishedLine ? Buffer.concat([this.#unfinishedLine, piece]) : piece;
    this.#unfinishedLine = undefined;
    let at = 0;
    while (at < data.length && this.#next !== "done") {
      at = this.#leftBytes > 0 ? this.#readBody(data, at) : this.#readLine(data, at);
    }
    // The next request must not take the surplus for its response.
    if (at < data.length) this.keepMs = 0;
    return this.#next === "done" ? this.#response() : undefined;
  }

  /** The server has closed the connection. Returns the response if that completes it. */
  end(): Incoming | undefined {
    return this.#leftBytes === Infinity ? this.#response() : undefined;
  }

  #response(): Incoming | undefined {
    const parts = this.#parts;
    const bytes = (parts.length === 1 && parts[0]) || Buffer.concat(parts);
    return this.#head && { status: this.#status, headers: this.#head, bytes };
  }

  #readBody(data: Buffer, at: number): number {
    const part = Buffer.allocUnsafe(Math.min(this.#leftBytes, data.length - at));
    data.copy(part, 0, at, at + part.length);
    this.#parts.push(part);
    this.#leftBytes -= part.length;
    if (this.#leftBytes === 0) this.#next = this.#next === "chunk" ? "chunk-end" : "done";
    return at + part.length;
  }

  #readLine(data: Buffer, at: number): number {
    const isHead = this.#next === "head";
    // Some servers end a body with a line break that its length does not count.
    if (isHead && (data[at] === LINE_END[0] || data[at] === LINE_END[1])) return at + 1;
    const ending = isHead ? HEAD_END : LINE_END;
    const end = data.indexOf(ending, at);
    if ((end < 0 ? data.length : end) - at > this.#lineBytesMax) throw malformed("too large a header");
    if (end < 0) {
      // The end would never come from a server that speaks another protocol.
      const start = data.toString("latin1", at);
      if ((isHead && !"HTTP/".startsWith(start.slice(0, 5))) || /[^\r]\n/.test(start)) throw malformed("no valid HTTP");
      this.#unfinishedLine = Buffer.from(start, "latin1");
      return data.length;
    }
    const line = data.toString("latin1", at, end);
    if (isHead) this.#takeHead(line);
    else this.#takeChunkLine(line);
    return end + ending.length;
  }

  #takeHead(text: string): void {
    if (!HEAD.test(text)) throw malformed("no valid HTTP");
    const status = (this.#status = Number(text.slice(9, 12)));
    // The real response follows an informational one, unless the server changes to another protocol.
    if (status < 200 && status !== 101) return;
    const head = (this.#head = new Head(text));
    const connection = head.get("connection");
    if (status === 101 || text.startsWith("HTTP/1.0") || (connection && /\bclose\b/i.test(connection))) this.keepMs = 0;
    else this.keepMs = Number(/^timeout=(\d+)/.exec(head.get("keep-alive") ?? "")?.[1] ?? Infinity) * 1000;

    const length = head.get("content-length");
    const coding = head.get("transfer-encoding")?.toLowerCase();
    if (status === 101 || status === 204 || status === 304) {
      this.#next = "done";
    } else if (coding !== undefined && (coding !== "identity" || length !== null)) {
      if (length !== null || !CHUNKED.test(coding)) throw malformed("an invalid Transfer-Encoding");
      this.#next = "size";
    } else {
      if (length !== null && !/^\d{1,15}$/.test(length)) throw malformed("an invalid Content-Length");
      this.#leftBytes = length === null ? Infinity : Number(length);
      this.#next = this.#leftBytes > 0 ? "body" : "done";
    }
  }

  #takeChunkLine(line: string): void {
    if (this.#next === "trailer") {
      if (line === "") this.#next = "done";
    } else if (this.#next === "chunk-end" && line === "") {
      this.#next = "size";
    } else if (this.#next === "size" && CHUNK_SIZE.test(line)) {
      this.#leftBytes = parseInt(line, 16);
      this.#next = this.#leftBytes > 0 ? "chunk" : "trailer";
    } else {
      throw malformed("an invalid chunk");
    }
  }
}
