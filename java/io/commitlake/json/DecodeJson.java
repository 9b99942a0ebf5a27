package io.commitlake.json;

import java.io.IOException;
import java.util.Arrays;
import org.apache.spark.sql.Row;
import org.apache.spark.sql.RowFactory;
import org.apache.spark.sql.api.java.UDF2;

/**
 * Spark function that decodes a JSON body in one pass, into a struct of {@code fields} and a null {@code error}.
 *
 * <p>The SQL of body_schemas/json_bodies.py defines the values and words the errors. This function returns null for a
 * body that does not fit, or that has a rare spelling of a value, and the caller then evaluates that SQL.
 */
public final class DecodeJson implements UDF2<byte[], byte[], Row> {
    private static final long serialVersionUID = 1L;

    private record Prepared(byte[] description, BodyDecoder decoder) {}

    private transient volatile Prepared prepared;

    /**
     * @param description the schema and its options, from body_schemas/json_function.py. It is binary because Spark
     *     passes the same array for every row, whereas it would copy a string.
     */
    @Override
    public Row call(byte[] body, byte[] description) throws IOException {
        Prepared current = prepared;
        if (current == null || !Arrays.equals(current.description, description)) {
            prepared = current = new Prepared(description, new BodyDecoder(description, false));
        }
        Object fields = body == null ? null : current.decoder.decode(body);
        return fields == null ? null : RowFactory.create(fields, null);
    }
}
