package io.commitlake.json;

import com.fasterxml.jackson.core.JsonFactory;
import com.fasterxml.jackson.core.JsonFactoryBuilder;
import com.fasterxml.jackson.core.JsonGenerator;
import com.fasterxml.jackson.core.JsonParser;
import com.fasterxml.jackson.core.JsonToken;
import com.fasterxml.jackson.core.StreamReadConstraints;
import com.fasterxml.jackson.core.json.JsonReadFeature;
import com.fasterxml.jackson.core.util.JsonParserDelegate;
import java.io.IOException;
import java.io.StringWriter;
import java.nio.charset.Charset;
import java.time.DateTimeException;
import java.time.ZoneId;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.regex.Pattern;
import org.apache.spark.sql.RowFactory;

/** Decodes the bodies of one schema by walking Jackson's tokens. Thread-safe. */
final class BodyDecoder {
    /** Reads the value that starts at the current token, which is not null. */
    private interface Reader {
        Object read(JsonParser json) throws IOException;
    }

    // Well below Spark's limit, so that the SQL decoder decides on every body near that.
    private static final int MAX_DEPTH = 200;
    private static final JsonFactory STRICT = factory(false);
    private static final JsonFactory WITH_UNQUOTED_KEYS = factory(true);
    private static final Pattern UNQUOTED_KEY = Pattern.compile("-?(?:0|[1-9][0-9]*)|true|false|null");
    private static final Pattern REFERENCE = Pattern.compile("[$@]|[.][.]$");

    private final String reserved;
    private final BodyText bodyText;
    private final boolean isExact;
    private final boolean unquotedKeys;
    private final Scalars scalars;
    private final Reader root;

    /**
     * Reads the JSON array that {@code _description} in body_schemas/json_function.py writes.
     *
     * @param isExact whether to also decline a body whose values or JSON types its fields cannot give back
     */
    BodyDecoder(byte[] description, boolean isExact) throws IOException {
        this.isExact = isExact;
        try (JsonParser items = new JsonFactory().createParser(description)) {
            items.nextToken();
            reserved = items.nextTextValue();
            bodyText = new BodyText(
                    Charset.forName(items.nextTextValue()),
                    Pattern.compile(items.nextTextValue()),
                    Pattern.compile(items.nextTextValue()));
            unquotedKeys = items.nextBooleanValue() && !isExact;
            String zone = items.nextTextValue();
            scalars = new Scalars(
                    zone.isEmpty() ? null : ZoneId.of(zone, ZoneId.SHORT_IDS).getRules(),
                    items.nextIntValue(0),
                    items.nextBooleanValue() && !isExact,
                    Pattern.compile(items.nextTextValue()));
            root = reader(items);
        }
    }

    /** Returns the row of a body's fields, or null to leave the body to the SQL decoder. */
    Object decode(byte[] body) {
        try {
            String text = bodyText.of(body);
            Declined.unless(!text.contains(reserved));
            try (JsonParser json = parser(text)) {
                json.nextToken();
                Object fields = root.read(json);
                return json.nextToken() == null && !BodyText.hasLoneSurrogate(text) ? fields : null;
            }
        } catch (Declined | IOException | ArithmeticException | DateTimeException | IllegalArgumentException unfit) {
            return null;
        }
    }

    private static JsonFactory factory(boolean unquotedKeys) {
        return new JsonFactoryBuilder()
                .configure(JsonReadFeature.ALLOW_UNQUOTED_FIELD_NAMES, unquotedKeys)
                .disable(JsonFactory.Feature.INTERN_FIELD_NAMES)
                .streamReadConstraints(StreamReadConstraints.builder().maxNestingDepth(MAX_DEPTH).build())
                .build();
    }

    private JsonParser parser(String text) throws IOException {
        char[] characters = text.toCharArray();
        int length = characters.length;
        while (length > 0 && characters[length - 1] == 0) { // C programs often send a string's terminator too.
            length--;
        }
        if (!unquotedKeys) {
            return STRICT.createParser(characters, 0, length);
        }
        // Jackson would accept any identifier as a key.
        return new JsonParserDelegate(WITH_UNQUOTED_KEYS.createParser(characters, 0, length)) {
            @Override
            public JsonToken nextToken() throws IOException {
                JsonToken token = delegate.nextToken();
                if (token == JsonToken.FIELD_NAME) {
                    boolean isQuoted = characters[(int) delegate.currentTokenLocation().getCharOffset()] == '"';
                    Declined.unless(isQuoted || UNQUOTED_KEY.matcher(delegate.currentName()).matches());
                }
                return token;
            }
        };
    }

    private Reader reader(JsonParser items) throws IOException {
        String type = items.nextTextValue();
        Reader reader = reader(type, items);
        return !isExact ? reader : json -> {
            Object value = reader.read(json);
            Declined.unless(scalars.isExact(json, value));
            return value;
        };
    }

    private Reader reader(String type, JsonParser items) throws IOException {
        return switch (type) {
            case "struct" -> struct(items);
            case "array" -> array(reader(items));
            case "map" -> map(reader(items));
            case "string" -> this::string;
            case "boolean" -> Scalars::bool;
            case "byte" -> json -> (byte) scalars.integer(json, Byte.MAX_VALUE);
            case "short" -> json -> (short) scalars.integer(json, Short.MAX_VALUE);
            case "integer" -> json -> (int) scalars.integer(json, Integer.MAX_VALUE);
            case "long" -> json -> scalars.integer(json, Long.MAX_VALUE);
            case "float" -> json -> (float) scalars.floatingPoint(json, false);
            case "double" -> json -> scalars.floatingPoint(json, true);
            case "decimal" -> decimal(items.nextIntValue(0), items.nextIntValue(0));
            case "binary" -> Scalars::binary;
            case "date" -> Scalars::date;
            case "timestamp" -> scalars::timestamp;
            case "timestamp_ntz" -> scalars::localTimestamp;
            default -> throw new IOException("The schema has the unknown type " + type);
        };
    }

    private Reader decimal(int precision, int scale) {
        return json -> scalars.decimal(json, precision, scale);
    }

    private Reader struct(JsonParser items) throws IOException {
        Reader[] readers = new Reader[items.nextIntValue(0)];
        boolean[] isNullable = new boolean[readers.length];
        Map<String, Integer> positions = new HashMap<>();
        for (int position = 0; position < readers.length; position++) {
            positions.put(items.nextTextValue(), position);
            isNullable[position] = items.nextBooleanValue();
            readers[position] = reader(items);
        }
        return json -> {
            Declined.unless(json.hasToken(JsonToken.START_OBJECT));
            Object[] values = new Object[readers.length];
            while (json.nextToken() != JsonToken.END_OBJECT) {
                String key = json.currentName();
                Integer position = positions.get(key);
                json.nextToken();
                declineReference(key, json);
                if (position == null) {
                    Declined.unless(!isExact);
                    skip(json);
                } else {
                    // A NULL field stands for a missing key, and a field has only one value of a repeated key.
                    Declined.unless(!isExact || !json.hasToken(JsonToken.VALUE_NULL) && values[position] == null);
                    values[position] = value(json, readers[position]);
                }
            }
            for (int position = 0; position < values.length; position++) {
                Declined.unless(values[position] != null || isNullable[position]);
            }
            return RowFactory.create(values);
        };
    }

    private static Reader array(Reader element) {
        return json -> {
            Declined.unless(json.hasToken(JsonToken.START_ARRAY));
            List<Object> values = new ArrayList<>();
            while (json.nextToken() != JsonToken.END_ARRAY) {
                values.add(value(json, element));
            }
            return values;
        };
    }

    private static Reader map(Reader element) {
        return json -> {
            Declined.unless(json.hasToken(JsonToken.START_OBJECT));
            Map<String, Object> values = new LinkedHashMap<>();
            while (json.nextToken() != JsonToken.END_OBJECT) {
                String key = json.currentName();
                Declined.unless(!values.containsKey(key));
                json.nextToken();
                declineReference(key, json);
                values.put(key, value(json, element));
            }
            return values;
        };
    }

    /** Leaves fastjson's references to the SQL of body_schemas/json_references.py. The current token is the value. */
    private static void declineReference(String key, JsonParser json) throws IOException {
        Declined.unless(!"$ref".equals(key) || !REFERENCE.matcher(json.getText()).lookingAt());
    }

    private static Object value(JsonParser json, Reader reader) throws IOException {
        return json.hasToken(JsonToken.VALUE_NULL) ? null : reader.read(json);
    }

    /** Unlike skipChildren, this passes every key through nextToken, which checks it. */
    private static void skip(JsonParser json) throws IOException {
        int depth = depthChange(json.currentToken());
        while (depth > 0) {
            depth += depthChange(json.nextToken());
        }
    }

    private String string(JsonParser json) throws IOException {
        String text = json.currentToken().isStructStart() ? jsonText(json) : json.getText();
        Declined.unless(!text.contains(reserved)); // Escapes can spell it too.
        return text;
    }

    /** Writes an object or array as text. Jackson would escape emoji if it wrote bytes. */
    private static String jsonText(JsonParser json) throws IOException {
        StringWriter text = new StringWriter();
        try (JsonGenerator copy = STRICT.createGenerator(text)) {
            copy.copyCurrentEvent(json);
            for (int depth = 1; depth > 0; depth += depthChange(json.currentToken())) {
                if (json.nextToken().isNumeric()) {
                    copy.writeNumber(json.getText());
                } else {
                    if (json.hasToken(JsonToken.VALUE_STRING)) {
                        declineReference(json.currentName(), json);
                    }
                    copy.copyCurrentEvent(json);
                }
            }
        }
        return text.toString();
    }

    private static int depthChange(JsonToken token) {
        return token.isStructStart() ? 1 : token.isStructEnd() ? -1 : 0;
    }
}
