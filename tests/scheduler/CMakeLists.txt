file(GLOB sources CONFIGURE_DEPENDS ${CMAKE_CURRENT_SOURCE_DIR}/*.cpp)
tersum_test(scheduler_test SOURCES ${sources} LIBS tersum_scheduler TIMEOUT 600 TOGETHER EVERYDAY)
