package example;

import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Map;
import java.util.stream.IntStream;
import org.apache.pulsar.functions.api.Context;
import org.apache.pulsar.functions.api.Function;
import org.apache.pulsar.functions.api.Record;
import org.apache.pulsar.io.core.PushSource;
import org.apache.pulsar.io.core.Sink;
import org.apache.pulsar.io.core.SinkContext;
import org.apache.pulsar.io.core.SourceContext;

/** The source, the function and the sink that test_functions.py deploys. */
public final class Pipeline {
    public static final class Numbers extends PushSource<String> {
        @Override
        public void open(Map<String, Object> config, SourceContext context) {
            IntStream.range(0, 100).forEach(number -> consume(() -> "source-" + number));
        }

        @Override
        public void close() {}
    }

    public static final class Suffix implements Function<String, String> {
        @Override
        public String process(String text, Context context) {
            context.incrCounter(text, 1);
            return text + context.getUserConfigValueOrDefault("suffix", ".first");
        }
    }

    /** Makes an empty file of each message's name. */
    public static final class Touch implements Sink<String> {
        private Path folder;

        @Override
        public void open(Map<String, Object> config, SinkContext context) {
            folder = Path.of((String) config.get("folder"));
        }

        @Override
        public void write(Record<String> record) throws Exception {
            Files.write(folder.resolve(record.getValue()), new byte[0]);
            record.ack();
        }

        @Override
        public void close() {}
    }
}
