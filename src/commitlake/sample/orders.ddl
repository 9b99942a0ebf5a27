order_id BIGINT, status STRING, customer STRING, country STRING, amount DECIMAL(10, 2),
items ARRAY<STRUCT<sku: STRING, quantity: INT, price: DECIMAL(10, 2)>>
