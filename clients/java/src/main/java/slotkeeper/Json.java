package slotkeeper;

import com.google.gson.Gson;
import com.google.gson.JsonArray;
import com.google.gson.JsonElement;
import com.google.gson.JsonParseException;
import com.google.gson.JsonPrimitive;
import com.google.gson.TypeAdapter;
import java.io.IOException;
import java.util.List;

/** A JSON value whose accessors check its type. Those of Gson would convert it. */
record Json(String name, JsonElement element) {
    private static final TypeAdapter<JsonElement> STRICT = new Gson().getAdapter(JsonElement.class);

    static Json parse(String text) {
        try {
            return new Json("the document", STRICT.fromJson(text));
        } catch (IOException | JsonParseException error) {
            throw new SlotkeeperException("the document is not valid JSON");
        }
    }

    static JsonArray numbers(long... values) {
        var array = new JsonArray();
        for (long value : values) {
            array.add(value);
        }
        return array;
    }

    static void require(boolean condition, String reason) {
        if (!condition) {
            throw invalid(reason);
        }
    }

    static SlotkeeperException invalid(String reason) {
        return new SlotkeeperException("invalid topology: " + reason);
    }

    boolean has(String field) {
        expect(element.isJsonObject(), "an object");
        return element.getAsJsonObject().has(field);
    }

    Json get(String field) {
        if (!has(field)) {
            throw invalid("the field " + field + " is missing");
        }
        return new Json(field, element.getAsJsonObject().get(field));
    }

    /** Returns a list that may be missing. */
    Json getOrEmpty(String field) {
        return has(field) ? get(field) : new Json(field, new JsonArray());
    }

    boolean isNull() {
        return element.isJsonNull();
    }

    List<Json> list() {
        expect(element.isJsonArray(), "a list");
        return element
            .getAsJsonArray()
            .asList()
            .stream()
            .map(item -> new Json(name, item))
            .toList();
    }

    List<Json> tuple(int size) {
        List<Json> items = list();
        expect(items.size() == size, "a list of " + size + " numbers");
        return items;
    }

    String string() {
        expect(element instanceof JsonPrimitive && element.getAsJsonPrimitive().isString(), "a string");
        return element.getAsString();
    }

    long integer(long min) {
        return integer(min, Long.MAX_VALUE);
    }

    long integer(long min, long max) {
        expect(element instanceof JsonPrimitive && element.getAsJsonPrimitive().isNumber(), "a number");
        long value;
        try {
            value = Long.parseLong(element.getAsString());
        } catch (NumberFormatException error) {
            throw invalid("expected a 64-bit integer in " + name);
        }
        if (value < min || value > max) {
            throw invalid("expected a number from " + min + " to " + max + " in " + name + ", but found " + value);
        }
        return value;
    }

    private void expect(boolean condition, String type) {
        if (!condition) {
            throw invalid("expected " + type + " in " + name);
        }
    }
}
