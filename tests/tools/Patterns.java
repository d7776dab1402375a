import static java.nio.charset.StandardCharsets.UTF_8;

import java.util.regex.Pattern;
import java.util.regex.PatternSyntaxException;

/**
 * Says what java.util.regex makes of patterns. The input has names, two NULs, and patterns; one NUL separates the items of each list.
 * The output has a line for each pattern: "invalid", or a 0 or 1 for each name.
 */
public class Patterns {
    public static void main(String[] arguments) throws Exception {
        String[] lists = new String(System.in.readAllBytes(), UTF_8).split("\0\0");
        String[] names = lists[0].split("\0");
        for (String text : lists[1].split("\0")) {
            StringBuilder line = new StringBuilder();
            try {
                Pattern pattern = Pattern.compile(text);
                for (String name : names) {
                    line.append(pattern.matcher(name).matches() ? '1' : '0');
                }
            } catch (PatternSyntaxException error) {
                line.append("invalid");
            }
            System.out.println(line);
        }
    }
}
