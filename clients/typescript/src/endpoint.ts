import http, { type IncomingMessage } from "node:http";
import https from "node:https";
import { isIPv4 } from "node:net";
import { pipeline, type Readable } from "node:stream";
import type { SecureContext } from "node:tls";
import { createGunzip } from "node:zlib";
import { describe, SlotkeeperError } from "./errors.js";

const RESPONSE_MAX_BYTES = 64 << 20;

/** A failed request. It has no `cause`, because only its message is known to be free of the token. */
export class RequestError extends SlotkeeperError {
  constructor(
    message: string,
    readonly retryAfterMs = 0,
  ) {
    super(message);
  }
}

/** One member of the controller group. It follows no redirect and uses no proxy, so the token goes nowhere else. */
export class Endpoint {
  readonly url: string;
  readonly #token: string | undefined;
  readonly #transport: typeof http | typeof https;
  readonly #agent: http.Agent;
  #isClosed = false;

  constructor(text: string, token: string | undefined, secureContext: SecureContext | undefined) {
    this.url = resolveUrl(text.trim(), secureContext !== undefined);
    this.#token = token?.trim();
    if (this.#token && !/^[ -~]+$/.test(this.#token)) {
      throw new TypeError("invalid token: expected printable ASCII characters");
    }
    this.#transport = this.url.startsWith("https:") ? https : http;
    this.#agent = new this.#transport.Agent({ keepAlive: true, ...(secureContext && { secureContext }) });
  }

  /**
   * Resolves to the parsed body, or to `undefined` for status 204.
   *
   * The timeout limits the time without any data, so a large body may take longer.
   */
  async request(method: "GET" | "POST", target: string, timeoutMs: number): Promise<unknown> {
    let retryAfterMs = 0;
    try {
      const response = await this.#send(method, target, timeoutMs);
      retryAfterMs = Number(response.headers["retry-after"]) * 1000 || 0;
      const body = await readJson(response);
      if (response.statusCode === 204) return undefined;
      if (response.statusCode !== 200) {
        const detail = body instanceof Object && "detail" in body ? body.detail : "the response has no problem details";
        throw new Error(`status ${response.statusCode}: ${detail}`);
      }
      if (body === undefined) throw new Error("the response is not JSON");
      return body;
    } catch (error) {
      const reason = /wrong version number|packet length too long/.test(describe(error))
        ? `the server does not use TLS; to send the token unencrypted, write ${this.url.replace("https", "http")}`
        : describe(error);
      // A proxy may quote the request in its error.
      throw new RequestError(this.#token ? reason.replaceAll(this.#token, "[token]") : reason, retryAfterMs);
    }
  }

  /** Makes the pending requests and all later ones fail. */
  close(): void {
    this.#isClosed = true;
    this.#agent.destroy();
  }

  #send(method: string, target: string, timeout: number): Promise<IncomingMessage> {
    if (this.#isClosed) throw new Error("the cache is closed");
    const headers = {
      accept: "application/json",
      "accept-encoding": "gzip",
      "user-agent": "slotkeeper-typescript",
      ...(this.#token && { authorization: `Bearer ${this.#token}` }),
    };
    return new Promise((resolve, reject) => {
      const request = this.#transport.request(this.url + target, { method, headers, timeout, agent: this.#agent });
      request
        .on("response", resolve)
        .on("error", reject)
        .on("close", () => reject(new Error("the connection has ended without a response")))
        .on("timeout", () => request.destroy(new Error(`no response within ${timeout} ms`)))
        .end();
    });
  }
}

/** An endpoint without a scheme uses HTTPS, unless it is loopback and there are no TLS options. */
function resolveUrl(text: string, hasTlsOptions: boolean): string {
  const hasScheme = text.includes("://");
  const candidate = hasScheme ? text : `http://${text}`;
  // The text stays out of this error, because it may have a secret in it.
  if (!/^https?:\/\/[^@?#]+$/i.test(candidate) || !URL.canParse(candidate)) {
    throw new TypeError(
      "invalid endpoint: expected HOST:PORT, https://HOST:PORT or http://HOST:PORT, without credentials or a query",
    );
  }
  let url = new URL(candidate);
  if (!hasScheme && (hasTlsOptions || !isLoopback(url.hostname))) url = new URL(`https://${text}`);
  if (hasTlsOptions && url.protocol === "http:") {
    throw new TypeError(`invalid endpoint ${url.origin}: the option tls requires https`);
  }
  return url.href.replace(/\/+$/, "");
}

/** Resolves no name, because the answer could be another one at the time of the connection. */
function isLoopback(host: string): boolean {
  return host === "localhost" || host === "[::1]" || (isIPv4(host) && host.startsWith("127."));
}

/** Resolves to `undefined` if the body is not JSON. */
async function readJson(response: IncomingMessage): Promise<unknown> {
  const isCompressed = response.headers["content-encoding"] === "gzip";
  // The loop below gets any error of the pipeline.
  const stream: Readable = isCompressed ? pipeline(response, createGunzip(), () => {}) : response;
  const chunks: Buffer[] = [];
  let length = 0;
  for await (const chunk of stream) {
    length += chunk.length;
    if (length > RESPONSE_MAX_BYTES) throw new Error(`the response is larger than ${RESPONSE_MAX_BYTES} bytes`);
    chunks.push(chunk);
  }
  try {
    return JSON.parse(Buffer.concat(chunks).toString());
  } catch {
    return undefined;
  }
}
