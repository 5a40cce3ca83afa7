//! Recognizes the port of a database, a cache or a queue by its number.

use crate::syntax::Port;

/// The usual ports of databases, caches and queues.
const DATABASE_PORTS: &[u16] = &[
    1433,  // SQL Server
    1521,  // Oracle
    1883,  // MQTT without TLS
    2181,  // ZooKeeper
    2379,  // etcd
    2380,  // etcd, between members
    3306,  // MySQL and MariaDB
    4222,  // NATS
    5432,  // PostgreSQL
    5671,  // AMQP with TLS
    5672,  // AMQP
    5984,  // CouchDB
    6333,  // Qdrant
    6334,  // Qdrant, gRPC
    6379,  // Redis and Valkey
    6432,  // PgBouncer
    6650,  // Pulsar
    7474,  // Neo4j
    7687,  // Neo4j, Bolt
    7700,  // Meilisearch
    8086,  // InfluxDB
    8108,  // Typesense
    8529,  // ArangoDB
    8983,  // Solr
    9042,  // Cassandra
    9092,  // Kafka
    9200,  // Elasticsearch and OpenSearch
    9300,  // Elasticsearch, between members
    11211, // Memcached
    11300, // Beanstalkd
    15672, // RabbitMQ, management
    19530, // Milvus
    26257, // CockroachDB
    26379, // Redis Sentinel
    27017, // MongoDB
    28015, // RethinkDB
    29092, // Kafka, second listener
    33060, // MySQL, X protocol
    61616, // ActiveMQ
];
/// A container serves the web on these ports, whatever the number on which they are published.
const WEB_PORTS: [u16; 3] = [80, 443, 8080];
pub(super) fn is_database(port: &Port) -> bool {
    if WEB_PORTS.contains(&port.target) {
        return false;
    }

    DATABASE_PORTS.contains(&port.target) || DATABASE_PORTS.contains(&port.published)
}
