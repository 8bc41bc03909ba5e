module mandoline

go 1.25.0
