import type { IncomingMessage, ServerResponse } from "node:http";
import { setTimeout as sleep } from "node:timers/promises";
import { describe, HoldTimeoutError, NotOwnerError, SlotkeeperError } from "./errors.js";
import { BODY_MAX_BYTES, hasBody, peekBody, relay, Transport, type TransportOptions } from "./forward.js";
import type { Claim } from "./hand-over.js";
import type { Key } from "./key-slot.js";
import { fail, reply } from "./reply.js";
import { Version } from "./version.js";
import { type GuardOptions, HOLD_MS, type Worker } from "./worker.js";

const RETRY_MS = 20;
const IDEMPOTENT_METHODS = new Set<string | undefined>(["GET", "HEAD", "OPTIONS", "PUT", "DELETE"]);

export interface GuardOrForwardOptions<Request extends IncomingMessage, K extends Key> extends TransportOptions {
  /** Returns the key of a request, from its target or its headers. A `URIError` gives status 400. */
  key: (request: Request) => K;
}

/**
 * Returns a request handler for `node:http` or Express. It runs `handler` in a guard if the worker owns the request's
 * key, and forwards the request to the owner otherwise.
 *
 * The guard lasts until the handler's promise has settled and the response has ended. Read the body in the handler,
 * and not in a middleware before it. An error goes to Express's `next`, or else into the log with status 500.
 */
export function guardOrForward<
  Request extends IncomingMessage = IncomingMessage,
  Response extends ServerResponse = ServerResponse,
  K extends Key = string,
>(
  worker: Worker,
  options: GuardOrForwardOptions<Request, K>,
  handler: (request: Request, response: Response, claim: Claim & { readonly key: K }) => unknown,
): (request: Request, response: Response, next?: (error: unknown) => void) => void {
  const transport = new Transport(options);
  const serve = async (request: Request, response: Response): Promise<void> => {
    // This also fails on the owner, so that the mistake does not stay hidden until a slot moves.
    if (request.readableDidRead && hasBody(request)) {
      throw new SlotkeeperError("cannot forward a request whose body was read; parse it in guardOrForward's handler");
    }
    let key: K;
    try {
      key = options.key(request);
    } catch (error) {
      if (error instanceof URIError) return reply(response, 400, `the request has no valid key: ${error.message}\n`);
      throw error;
    }
    const work = (claim: Claim) => handler(request, response, { ...claim, key });
    await new Exchange(worker, request, response, key, work).serve(transport);
  };
  return (request, response, next) => {
    serve(request, response)
      // Express takes a falsy error for success.
      .catch((error) => (next ? next(error || new Error(describe(error))) : Promise.reject(error)))
      .catch((error) => fail(response, worker.log, error));
  };
}

/** One request, on its way to the handler or to another worker. */
class Exchange {
  readonly #clientLeft = new AbortController();
  readonly #deadline = performance.now() + HOLD_MS;
  #hasStarted = false;

  constructor(
    private readonly worker: Worker,
    private readonly request: IncomingMessage,
    private readonly response: ServerResponse,
    private readonly key: Key,
    private readonly work: (claim: Claim) => unknown,
  ) {
    response.once("close", () => {
      if (!response.writableFinished) this.#clientLeft.abort();
      // An unread body would block the next request of the connection.
      else request.resume();
    });
  }

  async serve(transport: Transport): Promise<void> {
    const header = this.request.headers["slotkeeper-forwarded"];
    try {
      await (header === undefined ? this.#serveFirst(transport) : this.#serveForwarded(Version.parse(header)));
    } catch (error) {
      if (this.#hasStarted) throw error;
      if (error instanceof HoldTimeoutError) this.#refuse(503, error.message);
      else if (!this.#clientLeft.signal.aborted) throw error;
    }
  }

  async #serveForwarded(version: Version | undefined): Promise<void> {
    if (!version) return this.#refuse(400, "invalid header Slotkeeper-Forwarded: expected GENERATION.EPOCH");
    const refusal = await this.#runHere(version);
    if (!refusal) return;
    this.response.setHeader("Slotkeeper-Version", `${refusal.version}`);
    this.#refuse(421, refusal.message);
  }

  async #serveFirst(transport: Transport): Promise<void> {
    const { request, response } = this;
    const { signal } = this.#clientLeft;
    let needed: Version | undefined;
    let body: Buffer | undefined;
    for (;;) {
      const refusal = await this.#runHere(needed);
      if (!refusal) return;
      const { owner, version } = refusal;
      if (!owner) return this.#refuse(503, refusal.message);
      body ??= await peekBody(request);
      if (!body) return this.#refuse(413, `cannot forward a body above ${BODY_MAX_BYTES} bytes to ${owner}`);

      const attempt = await transport.send(request, body, { owner, version }, signal);
      let reason: string;
      if (attempt.kind === "response") {
        const { statusCode, headers } = attempt.response;
        const theirs = statusCode === 421 ? Version.parse(headers["slotkeeper-version"]) : undefined;
        if (!theirs) return relay(attempt.response, response);
        attempt.response.resume();
        needed = theirs;
        reason = `it refuses the slot in version ${theirs}`;
        if (!theirs.isNewerThan(version)) reason += "; the workers may derive different keys from the request";
      } else {
        reason = describe(attempt.error);
        if (attempt.kind === "cut-off" && !IDEMPOTENT_METHODS.has(request.method)) {
          return this.#refuse(502, `the owner ${owner} has not responded, and the request may have run: ${reason}`);
        }
      }
      if (performance.now() >= this.#deadline) return this.#refuse(503, `cannot forward to ${owner}: ${reason}`);
      if (!needed?.isNewerThan(version)) await sleep(RETRY_MS, undefined, { signal });
    }
  }

  /** Resolves to `undefined` once the handler has run. */
  async #runHere(version: Version | undefined): Promise<NotOwnerError | undefined> {
    const { response } = this;
    const options: GuardOptions = {
      version,
      timeoutMs: this.#deadline - performance.now(),
      signal: this.#clientLeft.signal,
    };
    const run = async (claim: Claim): Promise<undefined> => {
      this.#hasStarted = true;
      await this.work(claim);
      // A handler with callbacks returns before its work is done.
      if (!response.writableEnded && !response.destroyed) await new Promise((done) => response.once("close", done));
    };
    try {
      return await this.worker.guard(this.key, run, options);
    } catch (error) {
      // The handler's own guard for another key must not make this request run twice.
      if (error instanceof NotOwnerError && !this.#hasStarted) return error;
      throw error;
    }
  }

  #refuse(status: number, reason: string): void {
    reply(this.response, status, `${reason}\n`);
  }
}
