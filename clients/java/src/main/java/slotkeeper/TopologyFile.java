package slotkeeper;

import static java.nio.charset.StandardCharsets.UTF_8;
import static java.nio.file.StandardCopyOption.ATOMIC_MOVE;
import static java.nio.file.StandardOpenOption.CREATE_NEW;
import static java.nio.file.StandardOpenOption.SYNC;
import static java.nio.file.StandardOpenOption.WRITE;
import static slotkeeper.Background.LOG;

import java.io.IOException;
import java.lang.System.Logger.Level;
import java.nio.file.Files;
import java.nio.file.NoSuchFileException;
import java.nio.file.Path;
import java.security.MessageDigest;
import java.security.NoSuchAlgorithmException;
import java.util.HexFormat;
import java.util.Optional;
import java.util.UUID;

/** The topology file of the client protocol. A failure is only a warning, because a client works without the file. */
record TopologyFile(Path path) {
    Optional<Topology> load() {
        try {
            String[] parts = Files.readString(path).split("\n", 2);
            if (parts.length < 2 || !parts[0].equals(checksumLine(parts[1]))) {
                throw new SlotkeeperException("the checksum is missing or does not match");
            }
            return Optional.of(new Topology(Json.parse("{" + parts[1])));
        } catch (NoSuchFileException notWrittenYet) {
            return Optional.empty();
        } catch (IOException | SlotkeeperException error) {
            LOG.log(Level.WARNING, "ignoring the topology file " + path + ": " + SlotkeeperException.describe(error));
            return Optional.empty();
        }
    }

    void save(Topology topology) {
        // The checksum line supplies the opening brace.
        String rest = topology.document().element().toString().substring(1) + "\n";
        Path temporary = path.resolveSibling("." + path.getFileName() + "." + UUID.randomUUID());
        try {
            try {
                Files.writeString(temporary, checksumLine(rest) + "\n" + rest, CREATE_NEW, WRITE, SYNC);
                Files.move(temporary, path, ATOMIC_MOVE);
            } finally {
                Files.deleteIfExists(temporary);
            }
        } catch (IOException error) {
            LOG.log(Level.WARNING, "cannot write the topology file " + path + ": " + error);
        }
    }

    private static String checksumLine(String rest) {
        try {
            byte[] digest = MessageDigest.getInstance("SHA-256").digest(rest.getBytes(UTF_8));
            return "{\"sha256\":\"" + HexFormat.of().formatHex(digest) + "\",";
        } catch (NoSuchAlgorithmException error) {
            throw new AssertionError("every Java platform has SHA-256", error);
        }
    }
}
