package slotkeeper;

import java.io.Serializable;
import java.net.Inet6Address;
import java.net.InetAddress;
import java.net.UnknownHostException;
import java.util.Comparator;
import java.util.Locale;
import java.util.regex.MatchResult;
import java.util.regex.Pattern;

/**
 * The address of a node, spelled as the controller publishes it, so that equal addresses compare as equal.
 *
 * @param host a name or an IP address, without brackets
 * @param port from 1 to 65535
 */
public record Node(String host, int port) implements Serializable {
    private static final Pattern ZERO_GROUPS = Pattern.compile("(^|:)0(:0)+(:|$)");

    /** Throws {@link IllegalArgumentException} if the host is empty or the port is out of range. */
    public Node {
        if (host.isEmpty() || port < 1 || port > 65535) {
            throw new IllegalArgumentException(
                "invalid address '" + host + ":" + port + "': expected a host and a port from 1 to 65535"
            );
        }
        host = host.contains(":") ? shortenIpv6(host.replaceAll("^\\[|]$", "")) : host.toLowerCase(Locale.ROOT);
    }

    /** Reads {@code HOST:PORT} or {@code [IPV6]:PORT}, or throws {@link IllegalArgumentException}. */
    public static Node parse(String address) {
        if (!address.matches("(\\[.+]|[^:]+):[0-9]{1,5}")) {
            throw new IllegalArgumentException("invalid address '" + address + "': expected HOST:PORT");
        }
        int colon = address.lastIndexOf(':');
        return new Node(address.substring(0, colon), Integer.parseInt(address.substring(colon + 1)));
    }

    @Override
    public String toString() {
        return (host.contains(":") ? "[" + host + "]" : host) + ":" + port;
    }

    /** Returns the form of RFC 5952, which the JDK does not produce. */
    private static String shortenIpv6(String host) {
        InetAddress address;
        try {
            // The brackets rule out a name lookup.
            address = InetAddress.getByName("[" + host + "]");
        } catch (UnknownHostException error) {
            throw new IllegalArgumentException("invalid host '" + host + "': expected a name or an IP address", error);
        }
        String full = address.getHostAddress();
        if (!(address instanceof Inet6Address)) {
            return "::ffff:" + full;
        }
        return ZERO_GROUPS.matcher(full)
            .results()
            .max(Comparator.comparingInt((MatchResult run) -> run.group().replace(":", "").length()))
            .map(run -> full.substring(0, run.start()) + "::" + full.substring(run.end()))
            .orElse(full);
    }
}
