// Usage: java -cp TOMCAT_JARS Servlets.java PORT RECORD
import jakarta.servlet.http.HttpServlet;
import jakarta.servlet.http.HttpServletRequest;
import jakarta.servlet.http.HttpServletResponse;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.nio.file.StandardOpenOption;
import java.util.Map;
import org.apache.catalina.Context;
import org.apache.catalina.startup.Tomcat;

public class Servlets {
    public static void main(String[] arguments) throws Exception {
        Path record = Path.of(arguments[1]);
        Tomcat tomcat = new Tomcat();
        tomcat.setBaseDir(record.getParent().toString());
        tomcat.setPort(Integer.parseInt(arguments[0]));
        tomcat.getConnector().setProperty("address", "127.0.0.1");
        Context context = tomcat.addContext("", null);
        Map<String, String> routes =
            Map.of("export", "/users/export", "user", "/users/*", "report", "/report", "admin", "/admin/*");
        routes.forEach((name, pattern) -> {
            Tomcat.addServlet(context, name, new HttpServlet() {
                @Override
                protected void doGet(HttpServletRequest request, HttpServletResponse response) throws IOException {
                    String line = name + " " + request.getHeader("x-call") + "\n";
                    Files.writeString(record, line, StandardOpenOption.APPEND);
                    response.getWriter().write(name);
                }
            });
            context.addServletMappingDecoded(pattern, name);
        });
        tomcat.start();
        tomcat.getServer().await();
    }
}
