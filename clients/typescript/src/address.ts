import { isIPv6, SocketAddress } from "node:net";

/** Where a node listens. As a string, it is `HOST:PORT`, with an IPv6 address in brackets. */
export class Address {
  constructor(
    readonly host: string,
    readonly port: number,
  ) {}

  /** Reads `HOST:PORT`, and spells the host as the controller does. Throws a `TypeError` for any other text. */
  static parse(text: string): Address {
    const [, ipv6, name, digits] = /^(?:\[(.+)\]|([\w.-]+)):(\d+)$/.exec(text) ?? [];
    const host = ipv6 && isIPv6(ipv6) ? new SocketAddress({ address: ipv6, family: "ipv6" }).address : name;
    const port = Number(digits);
    if (host === undefined || port < 1 || port > 65535) {
      throw new TypeError(`invalid address ${JSON.stringify(text)}: expected HOST:PORT`);
    }
    return new Address(host.toLowerCase(), port);
  }

  equals(other: Address | undefined): boolean {
    return this.port === other?.port && this.host === other.host;
  }

  toString(): string {
    return this.host.includes(":") ? `[${this.host}]:${this.port}` : `${this.host}:${this.port}`;
  }
}
