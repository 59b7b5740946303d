/** The version of a topology. As a string, it is `GENERATION.EPOCH`. */
export class Version {
  constructor(
    readonly generation: number,
    readonly epoch: number,
  ) {}

  /** Reads `GENERATION.EPOCH`, as from a header. Returns `undefined` for anything else. */
  static parse(text: unknown): Version | undefined {
    const match = typeof text === "string" ? /^(\d{1,20})\.(\d{1,20})$/.exec(text) : null;
    return match ? new Version(Number(match[1]), Number(match[2])) : undefined;
  }

  /** Every version is newer than `undefined`. */
  isNewerThan(other: Version | undefined): boolean {
    return other === undefined || (this.generation - other.generation || this.epoch - other.epoch) > 0;
  }

  toString(): string {
    return `${this.generation}.${this.epoch}`;
  }
}
