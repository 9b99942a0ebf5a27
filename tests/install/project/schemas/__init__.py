TOPIC = "Installed"
