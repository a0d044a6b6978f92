-- The shop's database. Times are milliseconds since 1970.

CREATE FUNCTION now_ms() RETURNS bigint STABLE RETURN (extract(epoch FROM now()) * 1000)::bigint;
CREATE FUNCTION any_country() RETURNS text RETURN (ARRAY['AU', 'BR', 'DE', 'FR', 'IN', 'JP', 'NZ', 'US'])[1 + floor(random() * 8)];

-- The source: Connect captures these three tables.
CREATE TABLE customers (id bigint PRIMARY KEY, country text NOT NULL DEFAULT any_country(), changed_ms bigint NOT NULL DEFAULT now_ms());
CREATE TABLE orders (id bigserial PRIMARY KEY, customer_id bigint NOT NULL, cents bigint NOT NULL, note text, placed_ms bigint NOT NULL DEFAULT now_ms());
CREATE TABLE payments (id bigserial PRIMARY KEY, order_id bigint NOT NULL, paid_ms bigint NOT NULL DEFAULT now_ms());

-- The results. `revenue` has no key, so a window that arrives twice shows.
CREATE TABLE customers_copy (id bigint PRIMARY KEY, country text, changed_ms bigint);
CREATE TABLE revenue (country text, start_ms bigint, orders bigint, cents bigint, record_partition integer, record_offset bigint);
CREATE TABLE shipments (order_id bigint, country text, cents bigint, PRIMARY KEY (order_id, country, cents));

-- The load.
INSERT INTO customers (id) SELECT generate_series(1, 10000);
CREATE TABLE addresses AS TABLE customers;
CREATE INDEX ON addresses (id, changed_ms);
CREATE TABLE unpaid (order_id bigint, due_ms bigint);
CREATE INDEX ON unpaid (due_ms);

-- A tenth of the orders is never paid, and some are paid too late.
CREATE PROCEDURE trade(count integer) BEGIN ATOMIC
    WITH due AS (DELETE FROM unpaid WHERE due_ms <= now_ms() RETURNING order_id)
    INSERT INTO payments (order_id) SELECT order_id FROM due;
    WITH placed AS (
        INSERT INTO orders (customer_id, cents, note)
        SELECT 1 + floor(random() ^ 3 * 10000), 100 + random() * 9900, (SELECT string_agg(md5(random()::text || n || part), '') FROM generate_series(1, 16) part)
        FROM generate_series(1, count) n RETURNING id)
    INSERT INTO unpaid SELECT id, now_ms() + random() ^ 2 * 40000 FROM placed WHERE random() < 0.9;
END;

-- The customers who order most also move most, so a join at the wrong time finds a wrong country.
CREATE PROCEDURE move_customer() BEGIN ATOMIC
    WITH moved AS (UPDATE customers SET country = DEFAULT, changed_ms = DEFAULT WHERE id = (SELECT 1 + floor(random() ^ 3 * 10000)::bigint) RETURNING *)
    INSERT INTO addresses SELECT * FROM moved;
END;

-- What the results must be.
CREATE VIEW sales AS
SELECT order_id, cents, paid_ms,
    (SELECT country FROM addresses WHERE addresses.id = customer_id AND changed_ms <= placed_ms ORDER BY changed_ms DESC LIMIT 1)
FROM orders JOIN payments ON order_id = orders.id AND paid_ms - placed_ms <= 30000;

CREATE VIEW expected_shipments AS SELECT order_id, country, cents FROM sales;
CREATE VIEW expected_revenue AS SELECT country, paid_ms / 10000 * 10000 AS start_ms, count(*) AS orders, sum(cents) AS cents FROM sales GROUP BY 1, 2;
CREATE VIEW expected_customers_copy AS TABLE customers;
