package io.commitlake.json;

import com.fasterxml.jackson.core.JsonParser;
import com.fasterxml.jackson.core.JsonToken;
import java.io.IOException;
import java.math.BigDecimal;
import java.math.RoundingMode;
import java.time.Instant;
import java.time.LocalDate;
import java.time.LocalDateTime;
import java.time.LocalTime;
import java.time.ZoneOffset;
import java.time.temporal.ChronoUnit;
import java.time.zone.ZoneRules;
import java.util.Base64;
import java.util.List;
import java.util.regex.Pattern;

/**
 * Converts the parser's current token to the value that body_schemas/json_values.py and time_range.py give it.
 *
 * @param zone the zone of a time without an offset, or null if the schema has none
 * @param epochScale the decimal places of an epoch number down to microseconds
 * @param quotedNumber matches the strings that count as numbers
 */
record Scalars(ZoneRules zone, int epochScale, boolean allowRounding, Pattern quotedNumber) {
    // Go and .NET write this for a time that is not set.
    private static final Instant UNSET = Instant.parse("0001-01-01T00:00:00Z");
    private static final LocalDate UNSET_DATE = LocalDate.of(1, 1, 1);
    private static final Instant FIRST = Instant.parse("0001-01-03T00:00:00Z");
    private static final Instant END = Instant.parse("+10000-01-01T00:00:00Z");
    private static final int MAX_PRECISION = 38;
    private static final int MAX_NUMBER_LENGTH = 60;

    static boolean bool(JsonParser json) {
        Declined.unless(json.currentToken().isBoolean());
        return json.hasToken(JsonToken.VALUE_TRUE);
    }

    long integer(JsonParser json, long max) throws IOException {
        boolean isUnquoted = json.hasToken(JsonToken.VALUE_NUMBER_INT);
        long value = isUnquoted ? json.getLongValue() : Long.parseLong(numberInQuotes(json));
        Declined.unless(value <= max && value >= -max - 1);
        return value;
    }

    static byte[] binary(JsonParser json) throws IOException {
        String text = quoted(json);
        Declined.unless(text.length() % 4 == 0);
        return Base64.getDecoder().decode(text);
    }

    static LocalDate date(JsonParser json) throws IOException {
        LocalDateTime local = WrittenTime.parse(quoted(json)).local();
        Declined.unless(local.toLocalTime().equals(LocalTime.MIDNIGHT));
        return local.toLocalDate();
    }

    double floatingPoint(JsonParser json, boolean isDouble) throws IOException {
        String text = json.currentToken().isNumeric() ? json.getText() : numberInQuotes(json);
        double value = isDouble ? Double.parseDouble(text) : Float.parseFloat(text);
        Declined.unless(Double.isFinite(value) && (value != 0 || new BigDecimal(text).signum() == 0));
        boolean mayBeRounded = Math.abs(value) >= (isDouble ? 0x1p53 : 0x1p24);
        if (mayBeRounded && !allowRounding && isInteger(json)) {
            Declined.unless(Math.abs(value) < 0x1p63 && (long) value == Long.parseLong(text));
        }
        return value;
    }

    BigDecimal decimal(JsonParser json, int precision, int scale) throws IOException {
        String text = json.getText();
        Declined.unless(text.length() <= MAX_NUMBER_LENGTH);
        if (json.currentToken().isNumeric()) {
            int exponentAt = Math.max(text.indexOf('e'), text.indexOf('E'));
            Declined.unless(exponentAt < 0 || text.length() - exponentAt <= 4);
        } else {
            Declined.unless(json.hasToken(JsonToken.VALUE_STRING));
            for (int at = text.startsWith("-") ? 1 : 0; at < text.length(); at++) {
                Declined.unless(WrittenTime.isDigit(text, at) || text.charAt(at) == '.');
            }
        }
        BigDecimal written = new BigDecimal(text);
        Declined.unless(written.precision() - written.scale() <= MAX_PRECISION);
        BigDecimal value = written.setScale(scale, allowRounding ? RoundingMode.HALF_UP : RoundingMode.UNNECESSARY);
        Declined.unless(value.precision() <= precision);
        return value;
    }

    LocalDateTime localTimestamp(JsonParser json) throws IOException {
        WrittenTime time = WrittenTime.parse(quoted(json));
        Declined.unless(time.offset() == null);
        return inMicroseconds(time.local());
    }

    Instant timestamp(JsonParser json) throws IOException {
        Instant instant;
        if (json.currentToken().isNumeric()) {
            long micros = decimal(json, 18, epochScale).movePointRight(epochScale).longValueExact();
            instant = Instant.EPOCH.plus(micros, ChronoUnit.MICROS);
        } else {
            WrittenTime time = WrittenTime.parse(quoted(json));
            LocalDateTime local = inMicroseconds(time.local());
            instant = local.toInstant(time.offset() == null ? offsetAt(local) : time.offset());
        }
        if (instant.equals(UNSET)) {
            return null;
        }
        Declined.unless(!instant.isBefore(FIRST) && instant.isBefore(END));
        return instant;
    }

    /**
     * Returns whether a value gives back the JSON type of the current token, all its digits, and its time zone if it
     * names one. After an object or array, the current token is its end.
     */
    boolean isExact(JsonParser json, Object value) throws IOException {
        if (value instanceof Number) {
            boolean isBinary = value instanceof Double || value instanceof Float;
            return json.currentToken().isNumeric()
                    && (!isBinary || new BigDecimal(json.getText()).compareTo(new BigDecimal(value.toString())) == 0);
        }
        if (value instanceof Instant || value instanceof LocalDate) {
            ZoneOffset offset = WrittenTime.parse(quoted(json)).offset();
            return offset == null
                    || value instanceof Instant instant
                            && (offset.equals(ZoneOffset.UTC) || zone != null && offset.equals(zone.getOffset(instant)));
        }
        if (value instanceof byte[] bytes) {
            return Base64.getEncoder().encodeToString(bytes).equals(json.getText());
        }
        return value instanceof String ? json.hasToken(JsonToken.VALUE_STRING) : value != null;
    }

    private ZoneOffset offsetAt(LocalDateTime local) {
        if (local.toLocalDate().equals(UNSET_DATE)) {
            return ZoneOffset.UTC;
        }
        Declined.unless(zone != null);
        List<ZoneOffset> offsets = zone.getValidOffsets(local);
        Declined.unless(offsets.size() == 1);
        return offsets.get(0);
    }

    private LocalDateTime inMicroseconds(LocalDateTime time) {
        int excess = time.getNano() % 1000;
        Declined.unless(excess == 0 || allowRounding);
        return time.minusNanos(excess);
    }

    private static boolean isInteger(JsonParser json) throws IOException {
        return !json.hasToken(JsonToken.VALUE_NUMBER_FLOAT) && json.getText().indexOf('.') < 0;
    }

    private String numberInQuotes(JsonParser json) throws IOException {
        String text = quoted(json);
        Declined.unless(text.length() <= MAX_NUMBER_LENGTH && quotedNumber.matcher(text).matches());
        return text;
    }

    private static String quoted(JsonParser json) throws IOException {
        Declined.unless(json.hasToken(JsonToken.VALUE_STRING));
        return json.getText();
    }
}
