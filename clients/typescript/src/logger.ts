import { describe } from "./errors.js";

/** `console`, pino and winston all fit. */
export interface Logger {
  warn(message: string): void;
  error(message: string): void;
}

/** Writes to the application's logger from background work, which a failure of that logger must not end. */
export class Log {
  readonly #logger: Logger;

  constructor(logger: Logger) {
    this.#logger = logger;
  }

  warn(message: string): void {
    this.#write("warn", message);
  }

  error(message: string, cause: unknown): void {
    this.#write("error", `${message}: ${(cause instanceof Error && cause.stack) || describe(cause)}`);
  }

  #write(level: keyof Logger, message: string): void {
    try {
      this.#logger[level](`slotkeeper: ${message}`);
    } catch {
      // There is nowhere left to report this.
    }
  }
}
