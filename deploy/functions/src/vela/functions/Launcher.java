package vela.functions;

import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.node.ObjectNode;
import com.fasterxml.jackson.dataformat.yaml.YAMLMapper;
import java.io.File;
import java.io.IOException;
import java.nio.file.Files;
import org.apache.pulsar.functions.worker.FunctionWorkerStarter;

/** Starts the worker from several files and NAME=VALUE arguments. Pulsar's starter takes only one file. */
public final class Launcher {
    private static final ObjectMapper YAML = new YAMLMapper();

    public static void main(String[] arguments) throws Exception {
        ObjectNode settings = YAML.createObjectNode();
        for (String argument : arguments) {
            try {
                settings.setAll(read(argument));
            } catch (IOException error) {
                System.err.println("An argument must be a file of YAML, or NAME=VALUE: " + error.getMessage());
                System.exit(2);
            }
        }
        // It may have a token. Only its owner can read a temporary file.
        File merged = Files.createTempFile("functions_worker", ".yml").toFile();
        merged.deleteOnExit();
        YAML.writeValue(merged, settings);
        FunctionWorkerStarter.main(new String[] {"-c", merged.getPath()});
    }

    private static ObjectNode read(String argument) throws IOException {
        return argument.matches("(?s)\\w+=.*")
                ? YAML.readValue(argument.replaceFirst("=", ": "), ObjectNode.class)
                : YAML.readValue(new File(argument), ObjectNode.class);
    }
}
