package slotkeeper;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.DynamicTest.dynamicTest;

import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import com.google.gson.JsonParser;
import java.io.IOException;
import java.nio.ByteBuffer;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.HexFormat;
import java.util.List;
import java.util.Optional;
import java.util.Random;
import java.util.stream.Stream;
import org.junit.jupiter.api.DynamicTest;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.TestFactory;
import org.junit.jupiter.api.io.TempDir;

/** The vectors that all SDKs share. */
class VectorsTest {

    private static JsonElement read(String path) throws IOException {
        return JsonParser.parseString(Files.readString(Path.of("../..", path)));
    }

    private static List<JsonObject> cases(JsonElement list) {
        assertFalse(list.getAsJsonArray().isEmpty());
        return list.getAsJsonArray().asList().stream().map(JsonElement::getAsJsonObject).toList();
    }

    private static JsonObject topologies() throws IOException {
        return read("clients/conformance/topology.json").getAsJsonObject();
    }

    private static Json response(JsonObject vector) {
        return Json.parse(vector.get("response").toString());
    }

    private static Optional<String> text(JsonElement value) {
        return value.isJsonNull() ? Optional.empty() : Optional.of(value.getAsString());
    }

    private static void check(JsonObject vector, Topology topology) {
        JsonObject expect = vector.getAsJsonObject("expect");
        assertEquals(expect.get("version").getAsString(), topology.version().toString());
        for (JsonElement route : expect.getAsJsonArray("routes")) {
            List<JsonElement> fields = route.getAsJsonArray().asList();
            int slot = fields.get(0).getAsInt();
            assertEquals(text(fields.get(1)), topology.owner(slot).map(Node::toString));
            assertEquals(text(fields.get(2)), topology.previousOwner(slot).map(Node::toString));
        }
    }

    @Test
    void keysHaveTheSlotsOfRedis() throws IOException {
        for (JsonObject vector : cases(read("tests/fixtures/keyslot.json").getAsJsonObject().get("vectors"))) {
            String hex = vector.get("key_hex").getAsString();
            byte[] key = HexFormat.of().parseHex(hex);
            assertEquals(vector.get("slot").getAsInt(), KeyHash.slotOf(key, true), hex);
            String text = new String(key, UTF_8);
            if (!text.contains("\uFFFD")) {
                assertEquals(vector.get("slot").getAsInt(), KeyHash.slotOf(text, true), hex);
            }
        }
    }

    @Test
    void keysOfEveryLengthHaveTheChecksumOfTheDefinition() {
        var random = new Random(1);
        for (int length = 1; length < 1200; length++) {
            var key = new byte[length];
            for (int at = 0; at < length; at++) {
                // Any byte but the closing brace.
                key[at] = (byte) ('}' + 1 + random.nextInt(255));
            }
            int crc = 0;
            for (byte next : key) {
                for (int bit = 7; bit >= 0; bit--) {
                    crc = (crc << 1) ^ ((((crc >> 15) ^ (next >> bit)) & 1) * 0x1021);
                }
            }
            assertEquals(crc & 16383, KeyHash.slotOf(key, false));
            byte[] tagged = ByteBuffer.allocate(length + 4)
                .put("a{".getBytes(UTF_8))
                .put(key)
                .put((byte) '}')
                .array();
            assertEquals(crc & 16383, KeyHash.slotOf(tagged, true));
        }
    }

    @TestFactory
    Stream<DynamicTest> accepted() throws IOException {
        var base = new Topology(response(topologies().getAsJsonObject("base")));
        return cases(topologies().get("accepted"))
            .stream()
            .map(vector ->
                dynamicTest(vector.get("name").getAsString(), () -> check(vector, base.next(response(vector))))
            );
    }

    @TestFactory
    Stream<DynamicTest> rejected() throws IOException {
        JsonObject baseVector = topologies().getAsJsonObject("base");
        var base = new Topology(response(baseVector));
        return cases(topologies().get("rejected"))
            .stream()
            .map(vector ->
                dynamicTest(vector.get("name").getAsString(), () -> {
                    assertThrows(SlotkeeperException.class, () -> base.next(response(vector)));
                    check(baseVector, base);
                })
            );
    }

    @TestFactory
    Stream<DynamicTest> files(@TempDir Path directory) throws IOException {
        var file = new TopologyFile(directory.resolve("topology.json"));
        return cases(topologies().get("files"))
            .stream()
            .map(vector ->
                dynamicTest(vector.get("name").getAsString(), () -> {
                    Files.writeString(file.path(), vector.get("text").getAsString());
                    Optional<Topology> loaded = file.load();
                    assertEquals(text(vector.get("version")), loaded.map(topology -> topology.version().toString()));
                    if (loaded.isPresent()) {
                        Files.delete(file.path());
                        file.save(loaded.get());
                        assertEquals(vector.get("text").getAsString(), Files.readString(file.path()));
                    }
                })
            );
    }

    @Test
    void endpoints() throws IOException {
        for (JsonObject vector : cases(read("clients/conformance/endpoints.json"))) {
            List<String> endpoint = List.of(vector.get("endpoint").getAsString());
            assertEquals(List.of(vector.get("url").getAsString()), Endpoints.parse(endpoint, false));
            if (vector.has("url_with_tls_options")) {
                assertEquals(
                    List.of(vector.get("url_with_tls_options").getAsString()),
                    Endpoints.parse(endpoint, true)
                );
            } else {
                assertThrows(IllegalArgumentException.class, () -> Endpoints.parse(endpoint, true));
            }
        }
    }

    @Test
    void addressesAreSpelledAsInRfc5952() {
        assertEquals("[::1]:1", new Node("0:0:0:0:0:0:0:1", 1).toString());
        assertEquals("[2001:db8::1:0:0:1]:1", Node.parse("[2001:DB8:0:0:1:0:0:1]:1").toString());
        assertEquals("[2001:0:0:1::1]:1", Node.parse("[2001:0:0:1:0:0:0:1]:1").toString());
        assertEquals("[2001:db8:0:1:1:1:1:1]:1", Node.parse("[2001:0db8:0:1:1:1:1:1]:1").toString());
        assertEquals(new Node("worker", 1), Node.parse("Worker:1"));
    }
}
