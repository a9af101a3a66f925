//! The kinds of databases, with their schemes and ports.

/// The server that the scheme of an upstream's URL declares.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Database {
    /// PostgreSQL.
    Postgres,
    /// MySQL or MariaDB.
    MySql,
    /// Redis or Valkey.
    Redis,
    /// memcached.
    Memcached,
    /// A broker that speaks AMQP, such as RabbitMQ.
    Amqp,
}

impl Database {
    /// All kinds.
    pub const ALL: [Self; 5] = [Self::Postgres, Self::MySql, Self::Redis, Self::Memcached, Self::Amqp];

    /// The server that `scheme` or one of its aliases declares.
    pub fn of_scheme(scheme: &str) -> Option<Self> {
        match scheme {
            "postgres" | "postgresql" => Some(Self::Postgres),
            "mysql" | "mariadb" => Some(Self::MySql),
            "redis" | "valkey" => Some(Self::Redis),
            "memcached" | "memcache" => Some(Self::Memcached),
            "amqp" => Some(Self::Amqp),
            _ => None,
        }
    }

    /// The server whose default port this is.
    pub fn usually_at(port: u16) -> Option<Self> {
        Self::ALL.into_iter().find(|database| database.default_port() == port)
    }

    /// Its scheme, which also names it in stored registrations.
    pub fn scheme(self) -> &'static str {
        match self {
            Self::Postgres => "postgres",
            Self::MySql => "mysql",
            Self::Redis => "redis",
            Self::Memcached => "memcached",
            Self::Amqp => "amqp",
        }
    }

    /// How to make the server ask for a password, if the node can tell that it asks for none.
    pub fn how_to_require_password(self) -> Option<&'static str> {
        match self {
            Self::Postgres => Some("replace `trust` with `scram-sha-256` in pg_hba.conf"),
            Self::MySql => Some("drop the anonymous accounts, such as ''@'HOST'"),
            Self::Redis => Some("set requirepass"),
            Self::Memcached | Self::Amqp => None,
        }
    }

    /// The name of its protocol, for messages.
    pub fn name(self) -> &'static str {
        match self {
            Self::Postgres => "PostgreSQL",
            Self::MySql => "MySQL",
            Self::Redis => "Redis",
            Self::Memcached => "memcached",
            Self::Amqp => "AMQP",
        }
    }

    /// The port that applies if a URL has no port.
    pub fn default_port(self) -> u16 {
        match self {
            Self::Postgres => 5432,
            Self::MySql => 3306,
            Self::Redis => 6379,
            Self::Memcached => 11_211,
            Self::Amqp => 5672,
        }
    }
}
