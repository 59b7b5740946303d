package slotkeeper;

import java.net.InetAddress;
import java.net.URI;
import java.net.URISyntaxException;
import java.net.UnknownHostException;
import java.util.Arrays;
import java.util.List;
import java.util.Set;

/** Reads the URLs of the members. An error never quotes one, because it could contain a secret. */
final class Endpoints {

    private Endpoints() {}

    static List<String> parse(List<String> lists, boolean hasTlsOptions) {
        List<String> urls = lists
            .stream()
            .flatMap(list -> Arrays.stream(list.split(",")))
            .map(String::strip)
            .filter(endpoint -> !endpoint.isEmpty())
            .map(endpoint -> toUrl(endpoint, hasTlsOptions))
            .distinct()
            .toList();
        if (urls.isEmpty()) {
            throw new IllegalArgumentException("at least one endpoint is required");
        }
        return urls;
    }

    private static String toUrl(String endpoint, boolean hasTlsOptions) {
        boolean hasScheme = endpoint.contains("://");
        URI uri;
        try {
            uri = new URI(hasScheme ? endpoint : "https://" + endpoint).parseServerAuthority();
        } catch (URISyntaxException error) {
            throw invalid(error.getReason());
        }
        if (uri.getRawUserInfo() != null) {
            throw invalid("credentials in the URL are not supported; use a token");
        }
        boolean hasAddress = uri.getHost() != null && uri.getPort() != 0 && uri.getPort() <= 65535;
        boolean hasSuffix = uri.getRawQuery() != null || uri.getRawFragment() != null;
        if (!hasAddress || hasSuffix || !Set.of("http", "https").contains(uri.getScheme())) {
            throw invalid("expected HOST:PORT, https://HOST:PORT or http://HOST:PORT");
        }
        if (hasTlsOptions && uri.getScheme().equals("http")) {
            throw invalid("a CA file or an SSLContext requires https");
        }
        // Each request carries the token, so only loopback gets plain text without asking for it.
        String scheme = !hasScheme && !hasTlsOptions && isLoopback(uri.getHost()) ? "http" : uri.getScheme();
        return scheme + "://" + uri.getRawAuthority() + uri.getRawPath().replaceAll("/+$", "");
    }

    /** Resolves no name, because the answer could be another one at the time of the connection. */
    private static boolean isLoopback(String host) {
        if (!host.matches("\\[.*]|([0-9]+\\.){3}[0-9]+")) {
            return host.equalsIgnoreCase("localhost");
        }
        try {
            return InetAddress.getByName(host).isLoopbackAddress();
        } catch (UnknownHostException error) {
            throw invalid("the host is no IP address");
        }
    }

    private static IllegalArgumentException invalid(String reason) {
        return new IllegalArgumentException("invalid endpoint: " + reason);
    }
}
