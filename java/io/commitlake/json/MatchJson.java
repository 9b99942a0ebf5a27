package io.commitlake.json;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.fasterxml.jackson.core.JsonFactory;
import com.fasterxml.jackson.core.JsonFactoryBuilder;
import com.fasterxml.jackson.core.JsonParser;
import com.fasterxml.jackson.core.JsonToken;
import com.fasterxml.jackson.core.StreamReadConstraints;
import java.io.IOException;
import java.util.Arrays;
import java.util.HashMap;
import java.util.Map;
import org.apache.spark.sql.api.java.UDF2;

/**
 * Spark function that recognizes the JSON bodies from which schema inference can learn nothing.
 *
 * <p>{@code unknown_parts} in body_schemas/widening.py defines those bodies. This function knows only the common ones,
 * and returns null for any other. Otherwise it returns whether the body has Chinese or other text that must be UTF-8.
 */
public final class MatchJson implements UDF2<byte[], byte[], Boolean> {
    private static final long serialVersionUID = 1L;

    /** Reads the value that starts at the current token, which is not null, and returns whether its type holds it. */
    private interface Matcher {
        boolean holds(JsonParser json) throws IOException;
    }

    private record Prepared(byte[] description, Matcher root) {}

    // A double holds every number that is written with this many characters and no exponent.
    private static final int EXACT_CHARACTERS = 15;
    private static final Matcher NOTHING = json -> false;
    private static final JsonFactory STRICT = new JsonFactoryBuilder()
            .disable(JsonFactory.Feature.INTERN_FIELD_NAMES)
            .streamReadConstraints(StreamReadConstraints.builder().maxNestingDepth(100).build())
            .build();

    private transient volatile Prepared prepared;

    /** @param description the schema's fields, from body_schemas/json_function.py */
    @Override
    public Boolean call(byte[] body, byte[] description) throws IOException {
        Prepared current = prepared;
        if (current == null || !Arrays.equals(current.description, description)) {
            try (JsonParser items = STRICT.createParser(description)) {
                items.nextToken();
                prepared = current = new Prepared(description, matcher(items));
            }
        }
        String text = body == null ? "" : new String(body, UTF_8);
        if (!text.startsWith("{\"") || text.indexOf(0xFFFD) >= 0 || text.contains("$ref")) {
            return null;
        }
        boolean isAscii = text.length() == body.length;
        // Text with only 2-byte sequences may also be GBK.
        if (!isAscii && text.chars().allMatch(character -> character < 0x800)) {
            return null;
        }
        try (JsonParser json = STRICT.createParser(text)) {
            json.nextToken();
            return current.root.holds(json) && json.nextToken() == null ? Boolean.valueOf(!isAscii) : null;
        } catch (IOException invalid) {
            return null;
        }
    }

    private static Matcher matcher(JsonParser items) throws IOException {
        return switch (items.nextTextValue()) {
            case "struct" -> object(fields(items), NOTHING);
            case "map" -> object(Map.of(), matcher(items));
            case "array" -> array(matcher(items));
            case "string" -> json -> json.skipChildren() != null;
            case "boolean" -> json -> json.currentToken().isBoolean();
            case "long" -> json -> json.hasToken(JsonToken.VALUE_NUMBER_INT) && isExact(json.getText());
            case "double" -> json -> json.currentToken().isNumeric() && isExact(json.getText());
            case "decimal" -> {
                items.nextToken();
                items.nextToken();
                yield NOTHING;
            }
            default -> NOTHING;
        };
    }

    /** Python writes a number that starts with many zeros with an exponent. */
    private static boolean isExact(String number) {
        return number.length() <= EXACT_CHARACTERS
                && number.indexOf('e') < 0
                && number.indexOf('E') < 0
                && !number.contains("0.00000");
    }

    private static Map<String, Matcher> fields(JsonParser items) throws IOException {
        Map<String, Matcher> fields = new HashMap<>();
        for (int left = items.nextIntValue(0); left > 0; left--) {
            String name = items.nextTextValue();
            items.nextToken(); // whether it is nullable
            fields.put(name, matcher(items));
        }
        return fields;
    }

    private static Matcher object(Map<String, Matcher> fields, Matcher others) {
        return json -> {
            boolean holds = json.hasToken(JsonToken.START_OBJECT);
            while (holds && json.nextToken() != JsonToken.END_OBJECT) {
                Matcher field = fields.getOrDefault(json.currentName(), others);
                holds = json.nextToken() == JsonToken.VALUE_NULL || field.holds(json);
            }
            return holds;
        };
    }

    private static Matcher array(Matcher element) {
        return json -> {
            boolean holds = json.hasToken(JsonToken.START_ARRAY);
            while (holds && json.nextToken() != JsonToken.END_ARRAY) {
                holds = json.hasToken(JsonToken.VALUE_NULL) || element.holds(json);
            }
            return holds;
        };
    }
}
