order_id BIGINT, method STRING, amount DECIMAL(10, 2), paid_at TIMESTAMP
