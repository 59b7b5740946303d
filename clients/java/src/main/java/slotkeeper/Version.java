package slotkeeper;

import java.io.Serializable;
import java.util.Optional;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/** The version of a topology, ordered by generation and then by epoch. */
public record Version(long generation, long epoch) implements Comparable<Version>, Serializable {
    private static final Pattern FORM = Pattern.compile("([0-9]+)\\.([0-9]+)");

    /** Reads {@code GENERATION.EPOCH}. The result is empty for any other text. */
    public static Optional<Version> parse(String text) {
        Matcher parts = FORM.matcher(text.strip());
        if (!parts.matches()) {
            return Optional.empty();
        }
        try {
            return Optional.of(new Version(Long.parseLong(parts.group(1)), Long.parseLong(parts.group(2))));
        } catch (NumberFormatException tooLarge) {
            return Optional.empty();
        }
    }

    /** Returns whether this version is greater than the other one. */
    public boolean isAfter(Version other) {
        return compareTo(other) > 0;
    }

    @Override
    public int compareTo(Version other) {
        int order = Long.compare(generation, other.generation);
        return order != 0 ? order : Long.compare(epoch, other.epoch);
    }

    @Override
    public String toString() {
        return generation + "." + epoch;
    }
}
