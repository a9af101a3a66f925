import java.sql.DriverManager;
import java.sql.ResultSet;
import java.sql.SQLException;

/** Commits one transaction and abandons another at the given URL, for test_java.py. */
class Jdbc {
    static void print(String name, ResultSet result) throws SQLException {
        result.next();
        System.out.println(name + ": " + result.getString(1));
    }

    public static void main(String[] arguments) throws SQLException {
        try (var connection = DriverManager.getConnection(arguments[0])) {
            connection.setAutoCommit(false);
            var statement = connection.createStatement();
            print("TLS", statement.executeQuery("select ssl from pg_stat_ssl where pid = pg_backend_pid()"));
            statement.execute("create temporary table orders (id int primary key)");
            var insert = connection.prepareStatement("insert into orders values (?)");
            for (int id = 0; id < 5000; id++) {
                insert.setInt(1, id);
                insert.addBatch();
            }
            insert.executeBatch();
            connection.commit();

            statement.execute("delete from orders");
            try (var slow = connection.createStatement()) {
                // The driver cancels over a second connection.
                slow.setQueryTimeout(1);
                slow.execute("select pg_sleep(30)");
            } catch (SQLException error) {
                System.out.println("timeout: " + error.getSQLState());
            }
            connection.rollback();
            print("rows", statement.executeQuery("select count(*) from orders"));
        }
    }
}
