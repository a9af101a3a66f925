"""The databases see clients as coming from the network, and ask them for a password."""

PASSWORD = "rehearsal"
DATABASE_URL = f"postgresql://shop:{PASSWORD}@db.orders.p2p.internal/postgres"
